#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a large enum from another crate"
)]

use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::PermissionsExt as _;

use rcgen::PKCS_ECDSA_P384_SHA384;
use rustls::pki_types::pem::PemObject as _;
use tempfile::TempDir;
use x509_parser::extensions::ParsedExtension;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);
/// The time 2026-08-01T00:00:00Z, in milliseconds since the Unix epoch.
const NOW_MS: u64 = 1_785_542_400_000;

struct FixedClock(u64);

impl Clock for FixedClock {
    fn wall_ms(&self) -> u64 {
        self.0
    }
}

const NOW: FixedClock = FixedClock(NOW_MS);

fn authority() -> Authority {
    Authority::generate("test.local", 100 * DAY, &NOW).unwrap()
}

fn user() -> Request {
    Request {
        identity: SpiffeId::service_account("test.local", "shop", "user").unwrap(),
        usage: LeafUsage::Client,
        dns_names: Vec::new(),
        ip_addresses: Vec::new(),
        lifetime: 12 * HOUR,
    }
}

fn writer() -> Request {
    Request {
        identity: SpiffeId::writer("test.local", "shop", "main").unwrap(),
        usage: LeafUsage::ServerAndClient,
        dns_names: vec!["*.peers.svc".to_owned(), "localhost".to_owned()],
        ip_addresses: vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        lifetime: 12 * HOUR,
    }
}

fn with_parsed<T>(pem: &str, inspect: impl FnOnce(&X509Certificate<'_>) -> T) -> T {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    inspect(&X509Certificate::from_der(&der).unwrap().1)
}

/// Returns a certificate's names, its validity in seconds relative to [`NOW_MS`], and its
/// extensions.
fn describe(pem: &str) -> (Vec<String>, i64, i64, Vec<String>) {
    with_parsed(pem, |it| {
        let names = it.subject_alternative_name().unwrap().unwrap();
        let names = names
            .value
            .general_names
            .iter()
            .map(ToString::to_string)
            .collect();
        let from_now = |time: x509_parser::time::ASN1Time| {
            time.timestamp() - i64::try_from(NOW_MS / 1000).unwrap()
        };
        let extensions = it
            .extensions()
            .iter()
            .filter_map(|extension| {
                let text = match extension.parsed_extension() {
                    ParsedExtension::BasicConstraints(it) => {
                        format!("basic constraints {} {:?}", it.ca, it.path_len_constraint)
                    }
                    ParsedExtension::KeyUsage(it) => format!("key usage {it}"),
                    ParsedExtension::ExtendedKeyUsage(it) => {
                        format!("purposes {} {}", it.server_auth, it.client_auth)
                    }
                    ParsedExtension::SubjectKeyIdentifier(_) => "subject key".to_owned(),
                    ParsedExtension::AuthorityKeyIdentifier(_) => "authority key".to_owned(),
                    ParsedExtension::SubjectAlternativeName(_) => return None,
                    other => format!("{other:?}"),
                };
                Some(format!(
                    "{text}{}",
                    if extension.critical { ", critical" } else { "" }
                ))
            })
            .collect();
        let validity = it.validity();
        (
            names,
            from_now(validity.not_before),
            from_now(validity.not_after),
            extensions,
        )
    })
}

#[test]
fn root_has_path_length_zero_and_its_trust_domain() {
    assert_eq!(
        describe(authority().bundle_pem()),
        (
            vec!["URI(spiffe://test.local)".to_owned()],
            -365 * 86_400,
            100 * 86_400,
            [
                "authority key",
                "key usage Key Cert Sign, CRL Sign, critical",
                "subject key",
                "basic constraints true Some(0), critical",
            ]
            .map(str::to_owned)
            .to_vec(),
        )
    );
}

#[test]
fn leaf_has_one_identity_its_hosts_and_usages() {
    let leaf = |request: &Request| describe(&authority().issue(request, &NOW).unwrap().chain_pem);
    let extensions = |purposes: &str| {
        [
            "authority key",
            "key usage Digital Signature, critical",
            purposes,
            "subject key",
            "basic constraints false None, critical",
        ]
        .map(str::to_owned)
        .to_vec()
    };
    let names = vec!["URI(spiffe://test.local/ns/shop/sa/user)".to_owned()];
    assert_eq!(
        leaf(&user()),
        (names, -300, 43_200, extensions("purposes false true"))
    );
    let names = [
        "URI(spiffe://test.local/ns/shop/writer/main)",
        "DNSName(*.peers.svc)",
        "DNSName(localhost)",
        "IPAddress(7f:00:00:01)",
        "IPAddress(00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:01)",
    ];
    let names = names.map(str::to_owned).to_vec();
    assert_eq!(
        leaf(&writer()),
        (names, -300, 43_200, extensions("purposes true true"))
    );
}

#[test]
fn leaf_references_its_root_by_key_identifier() {
    let authority = authority();
    let key = |pem: &str, authority_key: bool| {
        with_parsed(pem, |it| {
            it.extensions()
                .iter()
                .find_map(|extension| match extension.parsed_extension() {
                    ParsedExtension::SubjectKeyIdentifier(key) if !authority_key => {
                        Some(key.0.to_vec())
                    }
                    ParsedExtension::AuthorityKeyIdentifier(key) if authority_key => {
                        key.key_identifier.as_ref().map(|key| key.0.to_vec())
                    }
                    _ => None,
                })
                .unwrap()
        })
    };
    let leaf = authority.issue(&user(), &NOW).unwrap().chain_pem;
    assert_eq!(key(&leaf, true), key(authority.bundle_pem(), false));
    assert_ne!(key(&leaf, false), key(authority.bundle_pem(), false));
}

#[test]
fn leaf_never_outlives_its_root() {
    let authority = authority();
    let last_ms = authority.not_after_ms() - 3_600_000;
    let issue = |now_ms: u64| authority.issue(&user(), &FixedClock(now_ms));
    assert_eq!(issue(NOW_MS).unwrap().not_after_ms, NOW_MS + 12 * 3_600_000);
    assert_eq!(issue(last_ms - 1000).unwrap().not_after_ms, last_ms);
    assert_eq!(
        issue(last_ms).unwrap_err().to_string(),
        "the CA expires at 2026-11-09T00:00:00Z and can no longer issue certificates; rotate to a \
         new CA"
    );
}

#[test]
fn leaf_is_valid_even_if_root_was_created_in_the_future() {
    for days_ahead in [0, 1, 400] {
        let right = FixedClock(NOW_MS - days_ahead * 86_400_000);
        let leaf = authority().issue(&user(), &right).unwrap();
        let seconds_ahead = i64::try_from(days_ahead).unwrap() * 86_400;
        assert_eq!(
            describe(&leaf.chain_pem).1,
            -seconds_ahead - 300,
            "{days_ahead} days"
        );
    }
}

#[test]
fn serial_numbers_are_unique_and_full_length() {
    let authority = authority();
    let mut serials = std::collections::HashSet::new();
    for _ in 0..100 {
        let leaf = authority.issue(&user(), &NOW).unwrap().chain_pem;
        let serial = with_parsed(&leaf, |it| it.raw_serial().to_vec());
        assert_eq!(serial.len(), SERIAL_BYTES);
        assert!(serials.insert(serial));
    }
}

#[test]
fn identity_from_another_trust_domain_is_refused() {
    let other = SpiffeId::service_account("other.local", "shop", "user").unwrap();
    let request = Request {
        identity: other,
        ..user()
    };
    let error = authority().issue(&request, &NOW).unwrap_err();
    assert_eq!(
        error.to_string(),
        "spiffe://other.local/ns/shop/sa/user does not belong to trust domain test.local"
    );
}

#[test]
fn leaf_has_at_most_64_names() {
    let authority = authority();
    let issue_with = |count: usize| {
        let dns_names = (1..count).map(|name| format!("n{name}")).collect();
        authority.issue(
            &Request {
                dns_names,
                ..writer_without_addresses()
            },
            &NOW,
        )
    };
    assert!(issue_with(NAMES_MAX).is_ok());
    assert!(matches!(
        issue_with(NAMES_MAX + 1),
        Err(Error::Names { names: 65 })
    ));
}

fn writer_without_addresses() -> Request {
    Request {
        ip_addresses: Vec::new(),
        ..writer()
    }
}

#[test]
fn invalid_dns_names_are_refused() {
    let issue_with = |name: &str| {
        let dns_names = vec![name.to_owned()];
        authority().issue(
            &Request {
                dns_names,
                ..writer()
            },
            &NOW,
        )
    };
    for name in ["localhost", "*.a.b", "main-0.svc"] {
        assert!(issue_with(name).is_ok(), "{name}");
    }
    for name in [
        "",
        "*",
        "a.*.b",
        "*.*.b",
        "a b",
        "\u{e4}",
        "127.0.0.1",
        "a/b",
        "spiffe://a",
    ] {
        assert!(
            matches!(issue_with(name), Err(Error::DnsName { .. })),
            "{name}"
        );
    }
}

#[test]
fn invalid_trust_domain_is_refused() {
    for (name, is_valid) in [
        ("dev-1.local", true),
        ("", false),
        ("Dev", false),
        ("a/b", false),
    ] {
        assert_eq!(
            Authority::generate(name, DAY, &NOW).is_ok(),
            is_valid,
            "{name}"
        );
    }
}

#[test]
fn saved_ca_loads_and_issues_for_the_same_root() {
    let temp_dir = TempDir::new().unwrap();
    let path = temp_dir.path().join("a/ca");
    let saved = authority();
    saved.save(&path).unwrap();
    let loaded = Authority::load(&path).unwrap();
    assert_eq!(loaded.bundle_pem(), saved.bundle_pem());
    assert_eq!(loaded.trust_domain(), "test.local");
    assert_eq!(loaded.not_after_ms(), saved.not_after_ms());
    let mode = fs::metadata(path.join(KEY_FILE))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    // Leaves from the loaded CA chain to the original root.
    let issued = loaded.issue(&user(), &NOW).unwrap();
    crate::write_directory(&temp_dir.path().join("user"), &issued, saved.bundle_pem()).unwrap();
    crate::Tls::open(&temp_dir.path().join("user"), std::sync::Arc::new(NOW)).unwrap();
}

#[test]
fn root_created_over_a_year_ahead_is_not_valid_yet() {
    for (days_ahead, valid_from_days) in [(364, None), (365, None), (400, Some(35))] {
        let ahead = FixedClock(NOW_MS + millis(days_ahead * DAY));
        let authority = Authority::generate("test.local", 100 * DAY, &ahead).unwrap();
        let expected = valid_from_days.map(|days: u32| Timestamp {
            ms: NOW_MS + millis(days * DAY),
        });
        assert_eq!(
            authority.valid_from(&NOW),
            expected,
            "{days_ahead} days ahead"
        );
    }
}

#[test]
fn saved_ca_is_never_overwritten() {
    let temp_dir = TempDir::new().unwrap();
    let path = temp_dir.path().join("ca");
    let first = authority();
    first.save(&path).unwrap();
    assert!(matches!(authority().save(&path), Err(Error::Exists { .. })));
    assert_eq!(
        Authority::load(&path).unwrap().bundle_pem(),
        first.bundle_pem()
    );
}

#[test]
fn damaged_ca_is_not_reported_as_missing() {
    let temp_dir = TempDir::new().unwrap();
    let path = temp_dir.path().join("ca");
    assert!(matches!(Authority::load(&path), Err(Error::Missing { .. })));
    authority().save(&path).unwrap();
    let key = path.join(KEY_FILE);
    let certificate = path.join(CERTIFICATE_FILE);
    let key_text = fs::read_to_string(&key).unwrap();
    let certificate_text = fs::read_to_string(&certificate).unwrap();
    let leaf = authority().issue(&user(), &NOW).unwrap();
    let other = authority();
    for (key_now, certificate_now, reason) in [
        (None, Some(&*certificate_text), "its key is missing"),
        (Some(&*key_text), None, "its certificate is missing"),
        (
            Some(""),
            Some(&*certificate_text),
            "its key is not PKCS#8 PEM",
        ),
        (Some(&*key_text), Some(""), "its certificate is not PEM"),
        (
            Some(&*key_text),
            Some(&*leaf.chain_pem),
            "its certificate is not a CA certificate",
        ),
        (
            Some(&*key_text),
            Some(other.bundle_pem()),
            "its key does not match its certificate",
        ),
    ] {
        for (path, text) in [(&key, key_now), (&certificate, certificate_now)] {
            match text {
                Some(text) => fs::write(path, text).unwrap(),
                None => fs::remove_file(path).unwrap(),
            }
        }
        let error = Authority::load(&path).unwrap_err();
        let Error::Damaged { reason: actual, .. } = error else {
            panic!("{reason}: {error}")
        };
        assert_eq!(actual, reason);
    }
    fs::write(&key, &key_text).unwrap();
    fs::write(&certificate, &certificate_text).unwrap();
    Authority::load(&path).unwrap();
    fs::remove_file(&key).unwrap();
    fs::create_dir(&key).unwrap();
    assert!(matches!(Authority::load(&path), Err(Error::File { .. })));
}

/// This test covers attack A12 of `docs/internals/security.md`: the CSR requests the operator's
/// identity and a CA certificate.
#[test]
fn only_the_key_of_a_csr_is_used() {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![
        SanType::URI("spiffe://test.local/operator".try_into().unwrap()),
        SanType::DnsName("localhost".try_into().unwrap()),
    ];
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let csr = params.serialize_request(&key).unwrap().pem().unwrap();
    let authority = authority();
    let from_csr = authority.issue_csr(&csr, &user(), &NOW).unwrap();
    let own = authority.issue(&user(), &NOW).unwrap();
    assert_eq!(describe(&from_csr.chain_pem), describe(&own.chain_pem));
    assert_eq!(from_csr.not_after_ms, own.not_after_ms);
    let public = with_parsed(&from_csr.chain_pem, |it| {
        it.public_key().subject_public_key.data.to_vec()
    });
    assert_eq!(public, key.public_key_raw());
}

/// This test covers attack A12 of `docs/internals/security.md`: the CSR contains a key that its
/// sender does not hold.
#[test]
fn csr_must_be_signed_by_its_own_key() {
    let key = KeyPair::generate().unwrap();
    let csr = CertificateParams::default()
        .serialize_request(&key)
        .unwrap();
    let authority = authority();
    let issue = |der: &[u8]| {
        let pem = crate::bundle::certificate_pem(der).replace("CERTIFICATE", "CERTIFICATE REQUEST");
        authority
            .issue_csr(&pem, &user(), &NOW)
            .map(drop)
            .map_err(|error| error.to_string())
    };
    assert_eq!(issue(csr.der()), Ok(()));
    // Swap another public key into the signed CSR.
    let other = KeyPair::generate().unwrap();
    let own = key.public_key_raw();
    let others = other.public_key_raw();
    let mut forged = csr.der().to_vec();
    let at = forged
        .windows(own.len())
        .position(|bytes| bytes == own)
        .unwrap();
    forged[at..at + own.len()].copy_from_slice(others);
    let text = "the certificate request has an invalid signature";
    assert_eq!(issue(&forged), Err(text.to_owned()));
}

#[test]
fn csr_needs_a_p256_key_and_at_most_16_kib() {
    let authority = authority();
    let issue = |pem: &str| {
        authority
            .issue_csr(pem, &user(), &NOW)
            .map_err(|it| it.to_string())
    };
    let of = |key: &KeyPair| {
        CertificateParams::default()
            .serialize_request(key)
            .unwrap()
            .pem()
            .unwrap()
    };
    let good = of(&KeyPair::generate().unwrap());
    issue(&good).unwrap();
    let p384 = of(&KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap());
    let text = "the certificate request has a key that is not ECDSA P-256";
    assert_eq!(issue(&p384).unwrap_err(), text);
    let padded = |bytes: usize| format!("{}{good}", "\n".repeat(bytes - good.len()));
    issue(&padded(CSR_BYTES_MAX)).unwrap();
    assert_eq!(
        issue(&padded(CSR_BYTES_MAX + 1)).unwrap_err(),
        "the certificate request is too long"
    );
    let text = "the certificate request cannot be read; send PEM with a P-256 key and no special \
        extensions";
    assert_eq!(issue("hello").unwrap_err(), text);
    assert_eq!(issue(authority.bundle_pem()).unwrap_err(), text);
}

#[test]
fn debug_output_omits_private_keys() {
    let authority = authority();
    let issued = authority.issue(&user(), &NOW).unwrap();
    let shown = format!("{authority:?} {issued:?}");
    for key in [
        authority.issuer.key().serialize_pem(),
        issued.key_pem.clone(),
    ] {
        let inside = key.lines().nth(1).unwrap();
        assert!(!shown.contains(inside));
        assert!(!shown.contains("PRIVATE"));
    }
}

#[test]
fn ca_round_trips_through_pem() {
    let old = authority();
    let new = Authority::from_pem(old.bundle_pem(), &old.to_key_pem()).unwrap();
    assert_eq!(new.trust_domain(), "test.local");
    assert_eq!(new.bundle_pem(), old.bundle_pem());
    let issued = new.issue(&writer(), &NOW).unwrap();
    let recognized = RecognizedLeaf {
        identity: writer().identity,
        dns_names: writer().dns_names,
        not_before_ms: NOW_MS - 300_000,
        not_after_ms: NOW_MS + 43_200_000,
    };
    assert_eq!(BACKDATED, Duration::from_secs(300));
    let key = issued.key_pem.as_bytes();
    let chain = issued.chain_pem.as_bytes();
    assert_eq!(old.recognize(key, chain, &NOW), Some(recognized));
}

#[test]
fn mismatched_pem_is_rejected() {
    let one = authority();
    let other = authority();
    let reason = |certificate: &str, key: &str| {
        Authority::from_pem(certificate, key)
            .err()
            .map(|InvalidCaError { reason }| reason)
    };
    assert_eq!(reason(one.bundle_pem(), &one.to_key_pem()), None);
    let mismatch = Some("its key does not match its certificate");
    assert_eq!(reason(one.bundle_pem(), &other.to_key_pem()), mismatch);
    assert_eq!(
        reason(one.bundle_pem(), ""),
        Some("its key is not PKCS#8 PEM")
    );
    assert_eq!(
        reason("", &one.to_key_pem()),
        Some("its certificate is not PEM")
    );
}

#[test]
fn only_a_valid_leaf_of_this_root_is_recognized() {
    let one = authority();
    let other = authority();
    let leaf = one.issue(&writer(), &NOW).unwrap();
    let again = one.issue(&writer(), &NOW).unwrap();
    let recognizes = |authority: &Authority, key: &str, chain: &str, at_ms: u64| {
        authority
            .recognize(key.as_bytes(), chain.as_bytes(), &FixedClock(at_ms))
            .is_some()
    };
    let last_ms = NOW_MS + 43_200_000;
    assert!(recognizes(&one, &leaf.key_pem, &leaf.chain_pem, NOW_MS));
    assert!(recognizes(&one, &leaf.key_pem, &leaf.chain_pem, last_ms));
    assert!(!recognizes(
        &one,
        &leaf.key_pem,
        &leaf.chain_pem,
        last_ms + 1000
    ));
    assert!(!recognizes(&other, &leaf.key_pem, &leaf.chain_pem, NOW_MS));
    assert!(!recognizes(&one, &again.key_pem, &leaf.chain_pem, NOW_MS));
    assert!(!recognizes(&one, &leaf.key_pem, "", NOW_MS));
}
