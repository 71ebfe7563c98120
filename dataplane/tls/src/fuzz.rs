//! Decoders that see foreign bytes, as functions that break if the bytes can break them.
//!
//! `make fuzz` looks for such bytes. The test here runs each function over what is kept in
//! `tests/corpus`, so that what was found stays found.

use std::sync::LazyLock;
use std::time::Duration;

use pyramid_protocol::{SpiffeId, SystemClock};
use rustls::pki_types::CertificateDer;

use crate::authority::{Request, Usage};
use crate::{Authority, NAMES_MAX, bundle, leaf};

/// Takes any bytes. Panics if they break something.
pub type Target = fn(&[u8]);

/// All of this crate, by the names of their folders.
pub const TARGETS: [(&str, Target); 3] =
    [("certificate", certificate), ("roots", roots), ("request", request)];

static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| {
    let life = Duration::from_secs(1 << 20);
    Authority::generate("td", life, &SystemClock).expect("td is a trust domain")
});

/// What a peer shows in a handshake, DER.
fn certificate(bytes: &[u8]) {
    let Ok(leaf) = leaf::read(&CertificateDer::from(bytes)) else { return };
    assert!(leaf.dns_names.len() < NAMES_MAX, "more names than are read");
}

/// The file `ca.crt`.
fn roots(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let Ok(joined) = bundle::join(&[text]) else { return };
    assert_eq!(bundle::digest(&joined), bundle::digest(text), "another bundle was written");
}

/// What a pod sends to the issuer, PEM.
fn request(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let request = Request {
        identity: SpiffeId::service_account("td", "a", "b").expect("it is one"),
        usage: Usage::Client,
        dns_names: Vec::new(),
        ip_addresses: Vec::new(),
        life: Duration::from_secs(3_600),
    };
    if let Ok(issued) = AUTHORITY.issue_csr(text, &request, &SystemClock) {
        assert!(issued.chain_pem.contains("BEGIN CERTIFICATE"), "{}", issued.chain_pem);
    }
}

pyramid_protocol::fuzz_corpus_test!();
