//! Parses leaf certificates: exactly one SPIFFE identity, the validity period and the key usage.

use std::fmt;
use std::time::Duration;

use pyramid_protocol::{ParseSpiffeIdError, SpiffeId};
use pyramid_runtime::millis;
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The size limit of a leaf in DER. Pyramid's own leaves have about 700 bytes.
pub const LEAF_BYTES_MAX: usize = 16 << 10;
/// The maximum number of subject alternative names, including the identity.
pub const NAMES_MAX: usize = 64;
/// The maximum number of certificates between a leaf and its root.
pub const INTERMEDIATES_MAX: usize = 4;

/// The suffix of the DNS name that carries the namespace UID in a service account's leaf. It cannot
/// collide with a host name because the `invalid` domain is reserved.
const NAMESPACE_UID_SUFFIX: &str = ".namespace-uid.invalid";

/// How far a leaf is backdated to tolerate clock skew.
pub const BACKDATED: Duration = Duration::from_secs(300);

/// The certificate has no usable identity and must be reissued.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The certificate exceeds [`LEAF_BYTES_MAX`].
    #[error("the certificate has {bytes} bytes; the limit is {LEAF_BYTES_MAX}")]
    Size {
        /// The size of the certificate.
        bytes: usize,
    },
    /// The chain exceeds [`INTERMEDIATES_MAX`].
    #[error(
        "the certificate chain has {intermediates} intermediates; the limit is {INTERMEDIATES_MAX}"
    )]
    Chain {
        /// The number of intermediates.
        intermediates: usize,
    },
    /// The certificate cannot be parsed.
    #[error("the certificate is damaged")]
    Damaged,
    /// The certificate exceeds [`NAMES_MAX`].
    #[error("the certificate has {names} names; the limit is {NAMES_MAX}")]
    Names {
        /// The number of names.
        names: usize,
    },
    /// The certificate has no URI name.
    #[error(
        "the certificate has no identity: it needs one spiffe:// URI among its subject \
         alternative names"
    )]
    NoUri,
    /// The certificate has several URI names, so its identity is ambiguous.
    #[error("the certificate has {uris} URIs among its names; it must have exactly one")]
    SeveralUris {
        /// The number of URI names.
        uris: usize,
    },
    /// The URI is not a SPIFFE ID.
    #[error("the URI in the certificate is not a valid SPIFFE ID")]
    NotSpiffe(#[source] ParseSpiffeIdError),
}

/// The fields of a leaf certificate that Pyramid uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leaf {
    pub(crate) identity: SpiffeId,
    /// The serial number in lowercase hexadecimal.
    pub(crate) serial: String,
    pub(crate) validity: Validity,
    /// The DNS names, in certificate order.
    pub(crate) dns_names: Vec<String>,
    pub(crate) is_for_servers: bool,
    pub(crate) is_for_clients: bool,
}

impl Leaf {
    /// Returns the namespace UID in a service account's certificate.
    pub(crate) fn namespace_uid(&self) -> Option<&str> {
        self.dns_names
            .iter()
            .find_map(|name| name.strip_suffix(NAMESPACE_UID_SUFFIX))
    }
}

/// Returns the DNS name that carries a namespace UID in a service account's leaf. Writers compare
/// the UID with that of a stream, because a namespace and its service accounts can be recreated
/// under the same names by a new owner.
#[must_use]
pub fn namespace_uid_name(uid: &str) -> String {
    format!("{uid}{NAMESPACE_UID_SUFFIX}")
}

/// The validity period of a certificate, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The start of the period, inclusive.
    pub not_before_ms: u64,
    /// The end of the period, inclusive.
    pub not_after_ms: u64,
}

impl Validity {
    /// Returns the renewal time: halfway through the lifetime, not counting [`BACKDATED`]. The
    /// issuer may then be unavailable for the whole second half.
    #[must_use]
    pub fn renewal_ms(self) -> u64 {
        let start_ms = self
            .not_before_ms
            .saturating_add(millis(BACKDATED))
            .min(self.not_after_ms);
        start_ms + (self.not_after_ms - start_ms) / 2
    }

    /// Returns whether the certificate needs renewal at `now_ms`, given its renewal time. A
    /// certificate that is not valid yet also needs renewal: it was issued while the clock was
    /// ahead, and its holder cannot connect anywhere with it.
    #[must_use]
    pub fn is_due(self, renewal_ms: u64, now_ms: u64) -> bool {
        now_ms < self.not_before_ms || now_ms >= renewal_ms
    }
}

/// Rejects an oversized certificate or chain before any expensive verification.
///
/// # Errors
///
/// Returns [`Error::Size`] or [`Error::Chain`].
pub(crate) fn check_size(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) -> Result<(), Error> {
    if leaf.len() > LEAF_BYTES_MAX {
        return Err(Error::Size { bytes: leaf.len() });
    }
    if intermediates.len() > INTERMEDIATES_MAX {
        return Err(Error::Chain {
            intermediates: intermediates.len(),
        });
    }
    Ok(())
}

/// Parses a leaf without verifying its signature.
///
/// # Errors
///
/// See [`Error`].
pub(crate) fn read(certificate: &CertificateDer<'_>) -> Result<Leaf, Error> {
    check_size(certificate, &[])?;
    let (_rest, parsed) =
        X509Certificate::from_der(certificate).map_err(|_damaged| Error::Damaged)?;
    let names = parsed
        .subject_alternative_name()
        .map_err(|_damaged| Error::Damaged)?;
    let names = names.map_or(&[][..], |names| &names.value.general_names);
    if names.len() > NAMES_MAX {
        return Err(Error::Names { names: names.len() });
    }
    let mut uris = Vec::new();
    let mut dns_names = Vec::new();
    for name in names {
        if let GeneralName::URI(uri) = name {
            uris.push(*uri);
        } else if let GeneralName::DNSName(name) = name {
            dns_names.push((*name).to_owned());
        } else if matches!(name, GeneralName::Invalid(..)) {
            // Another parser might read this name as a second URI.
            return Err(Error::Damaged);
        }
    }
    let identity = match *uris {
        [] => return Err(Error::NoUri),
        [uri] => uri.parse().map_err(Error::NotSpiffe)?,
        [..] => return Err(Error::SeveralUris { uris: uris.len() }),
    };
    let purposes = parsed
        .extended_key_usage()
        .map_err(|_damaged| Error::Damaged)?;
    let validity = parsed.validity();
    Ok(Leaf {
        identity,
        serial: hex::encode(parsed.raw_serial()),
        validity: Validity {
            not_before_ms: milliseconds(validity.not_before.timestamp()),
            not_after_ms: milliseconds(validity.not_after.timestamp()),
        },
        dns_names,
        is_for_servers: purposes
            .as_ref()
            .is_some_and(|purposes| purposes.value.server_auth),
        is_for_clients: purposes
            .as_ref()
            .is_some_and(|purposes| purposes.value.client_auth),
    })
}

/// Converts Unix seconds to milliseconds, clamping negative times to zero.
pub(crate) fn milliseconds(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

/// A point in time that is displayed in RFC 3339 format: `2026-01-31T23:59:59Z`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timestamp {
    /// The time in milliseconds since the Unix epoch.
    pub ms: u64,
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = i64::try_from(self.ms / 1000).unwrap_or(i64::MAX);
        let Ok(time) = time::OffsetDateTime::from_unix_timestamp(seconds) else {
            return f.write_str("the far future");
        };
        let (year, month, day) = time.to_calendar_date();
        let (hour, minute, second) = time.to_hms();
        let month = u8::from(month);
        write!(
            f,
            "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_at_half_life_or_before_validity() {
        // The certificate is issued at 1,000,000 ms, is backdated by 300,000 ms, and lasts 100,000
        // ms.
        let validity = Validity {
            not_before_ms: 700_000,
            not_after_ms: 1_100_000,
        };
        assert_eq!(validity.renewal_ms(), 1_050_000);
        for (now_ms, is_due) in [
            (0, true),
            (699_999, true),
            (700_000, false),
            (1_049_999, false),
            (1_050_000, true),
            (1_100_000, true),
            (1_100_001, true),
        ] {
            assert_eq!(
                validity.is_due(validity.renewal_ms(), now_ms),
                is_due,
                "{now_ms}"
            );
        }
        // A certificate with a validity shorter than the backdating is renewed at its expiry.
        let short = Validity {
            not_before_ms: 1_000,
            not_after_ms: 2_000,
        };
        assert_eq!(short.renewal_ms(), 2_000);
    }

    #[test]
    fn timestamp_is_displayed_in_whole_seconds() {
        let shown = |ms: u64| Timestamp { ms }.to_string();
        assert_eq!(shown(0), "1970-01-01T00:00:00Z");
        assert_eq!(shown(1_785_542_400_000 - 1), "2026-07-31T23:59:59Z");
        assert_eq!(shown(1_785_542_400_000), "2026-08-01T00:00:00Z");
        assert_eq!(shown(u64::MAX), "the far future");
    }
}
