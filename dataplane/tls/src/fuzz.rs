//! Fuzz targets for the decoders that handle untrusted input.
//!
//! `make fuzz` runs them. A unit test replays `tests/corpus` to catch regressions.

use std::sync::LazyLock;
use std::time::Duration;

use pyramid_protocol::SpiffeId;
use pyramid_runtime::SystemClock;
use rustls::pki_types::CertificateDer;

use crate::authority::{LeafUsage, Request};
use crate::{Authority, NAMES_MAX, bundle, leaf};

/// A fuzz target. It accepts arbitrary bytes and panics if an invariant is violated.
pub type FuzzTarget = fn(&[u8]);

/// The fuzz targets of this crate, named after their corpus directories.
pub const TARGETS: [(&str, FuzzTarget); 3] = [
    ("certificate", certificate),
    ("roots", roots),
    ("request", request),
];

static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| {
    let lifetime = Duration::from_secs(1 << 20);
    Authority::generate("td", lifetime, &SystemClock).expect("td is a trust domain")
});

/// Parses the input as a peer's DER certificate.
fn certificate(bytes: &[u8]) {
    let Ok(leaf) = leaf::read(&CertificateDer::from(bytes)) else {
        return;
    };
    assert!(
        leaf.dns_names.len() < NAMES_MAX,
        "the name limit was not enforced"
    );
}

/// Parses the input as a `ca.crt` file.
fn roots(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else {
        return;
    };
    let Ok(joined) = bundle::join(&[text]) else {
        return;
    };
    assert_eq!(
        bundle::digest(&joined),
        bundle::digest(text),
        "re-encoding changed the bundle"
    );
}

/// Parses the input as a PEM CSR, as the issuer does.
fn request(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else {
        return;
    };
    let request = Request {
        identity: SpiffeId::service_account("td", "a", "b").expect("the identity is valid"),
        usage: LeafUsage::Client,
        dns_names: Vec::new(),
        ip_addresses: Vec::new(),
        lifetime: Duration::from_secs(3_600),
    };
    if let Ok(issued) = AUTHORITY.issue_csr(text, &request, &SystemClock) {
        assert!(
            issued.chain_pem.contains("BEGIN CERTIFICATE"),
            "{}",
            issued.chain_pem
        );
    }
}

pyramid_protocol::fuzz_corpus_test!();
