//! The operator's public key infrastructure: the CA and its rotation, the issuer and certificate
//! renewal.
//!
//! [`writer_secret`] computes the TLS Secret of a Writer, and the Writer controller applies it.

pub mod authority;
pub(crate) mod identity;
pub mod issuer;
mod root_state;
pub mod rotation;

use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pyramid_crds::label;
use pyramid_protocol::{ParseSpiffeIdError, SpiffeId};
use pyramid_runtime::Clock;
use pyramid_tls::authority::{IssuedCertificate, LeafUsage, RecognizedLeaf, Request, leaf_serial};
use pyramid_tls::{Validity, bundle};

pub use self::authority::CaSecretData;
use self::authority::{
    BUNDLE_FILE, CERTIFICATE_FILE, PRIVATE_KEY_FILE, TLS_TYPE, WRITER_SECRET_SUFFIX,
};
use crate::settings::Settings;

/// An error while issuing a Writer's certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// This cannot happen for names that Kubernetes accepts.
    #[error("the Writer's name is not valid in a SPIFFE ID")]
    Identity(#[source] ParseSpiffeIdError),
    /// The CA could not issue the certificate.
    #[error("issue the Writer's certificate")]
    Issue(#[source] pyramid_tls::authority::Error),
}

/// The namespace and name of a Writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriterKey<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
}

impl WriterKey<'_> {
    fn secret_name(self) -> String {
        format!("{}{WRITER_SECRET_SUFFIX}", self.name)
    }

    /// Returns the DNS names of the replicas and the client Service. The wildcard covers every
    /// ordinal, so scaling does not require a new certificate.
    fn dns_names(self, cluster_domain: &str) -> Vec<String> {
        let Self { namespace, name } = self;
        let peers = format!("*.{name}-writer-peers.{namespace}.svc");
        let service = format!("{name}-writer.{namespace}.svc");
        [peers, service]
            .into_iter()
            .flat_map(|host| [format!("{host}.{cluster_domain}"), host])
            .collect()
    }
}

/// Returns the Secret `<name>-writer-tls` to apply, or `None` if `existing` is up to date. It is up
/// to date if its leaf is signed by the current root, is not due for renewal and names this Writer
/// and its hosts, and if its bundle holds the currently trusted roots.
///
/// If only the bundle is stale, the key and leaf are kept. The result has no owner reference; the
/// caller must add one every time, or the apply would remove it. The result carries the UID of
/// `existing`, so that it cannot be applied to a recreated Secret.
///
/// # Errors
///
/// See [`Error`].
pub(crate) fn writer_secret(
    trust: &CaSecretData,
    settings: &Settings,
    writer: WriterKey<'_>,
    existing: Option<&Secret>,
    clock: &dyn Clock,
) -> Result<Option<Secret>, Error> {
    let identity = SpiffeId::writer(&trust.trust_domain, writer.namespace, writer.name)
        .map_err(Error::Identity)?;
    let dns_names = writer.dns_names(&settings.cluster_domain);
    let fresh =
        existing.and_then(|secret| reusable_pair(trust, secret, &identity, &dns_names, clock));
    let (key_pem, chain_pem) = match fresh {
        Some(_) if existing.is_some_and(|secret| has_bundle(secret, &trust.bundle_pem)) => {
            return Ok(None);
        }
        Some((key, chain)) => (key.clone(), chain.clone()),
        None => {
            let lifetime = Duration::from_secs(settings.pki.writer_lifetime_seconds.into());
            let usage = LeafUsage::ServerAndClient;
            let request = Request {
                identity,
                usage,
                dns_names,
                ip_addresses: Vec::new(),
                lifetime,
            };
            let IssuedCertificate {
                key_pem, chain_pem, ..
            } = trust
                .authority
                .issue(&request, clock)
                .map_err(Error::Issue)?;
            (ByteString(key_pem.into()), ByteString(chain_pem.into()))
        }
    };
    let bundle = ByteString(trust.bundle_pem.clone().into());
    let metadata = ObjectMeta {
        name: Some(writer.secret_name()),
        namespace: Some(writer.namespace.to_owned()),
        uid: existing.and_then(|secret| secret.metadata.uid.clone()),
        labels: Some([(label::MANAGED_BY.to_owned(), label::OPERATOR.to_owned())].into()),
        ..ObjectMeta::default()
    };
    let data = [
        (PRIVATE_KEY_FILE, key_pem),
        (CERTIFICATE_FILE, chain_pem),
        (BUNDLE_FILE, bundle),
    ];
    Ok(Some(Secret {
        metadata,
        type_: Some(TLS_TYPE.to_owned()),
        data: Some(data.map(|(name, value)| (name.to_owned(), value)).into()),
        ..Secret::default()
    }))
}

/// Returns the key and leaf of the Secret if they are still usable.
fn reusable_pair<'a>(
    trust: &CaSecretData,
    secret: &'a Secret,
    identity: &SpiffeId,
    dns_names: &[String],
    clock: &dyn Clock,
) -> Option<(&'a ByteString, &'a ByteString)> {
    let key = secret_value(secret, PRIVATE_KEY_FILE)?;
    let chain = secret_value(secret, CERTIFICATE_FILE)?;
    let leaf = trust.authority.recognize(&key.0, &chain.0, clock)?;
    let matches_writer = leaf.identity == *identity && leaf.dns_names == dns_names;
    let RecognizedLeaf {
        not_before_ms,
        not_after_ms,
        ..
    } = leaf;
    let validity = Validity {
        not_before_ms,
        not_after_ms,
    };
    let is_due = validity.is_due(validity.renewal_ms(), clock.wall_ms());
    (matches_writer && !is_due).then_some((key, chain))
}

/// Returns the serial number of the leaf in a Writer's Secret, if the signing root issued it and
/// the Secret trusts exactly the current roots.
pub(crate) fn current_serial(
    trust: &CaSecretData,
    secret: &Secret,
    clock: &dyn Clock,
) -> Option<String> {
    let key = secret_value(secret, PRIVATE_KEY_FILE)?;
    let chain = secret_value(secret, CERTIFICATE_FILE)?;
    trust.authority.recognize(&key.0, &chain.0, clock)?;
    leaf_serial(&chain.0).filter(|_| has_bundle(secret, &trust.bundle_pem))
}

/// Returns whether the Secret trusts exactly these roots.
fn has_bundle(secret: &Secret, bundle_pem: &str) -> bool {
    let stored = secret_text(secret, BUNDLE_FILE);
    let digest = |pem| bundle::digest(pem).ok();
    stored
        .and_then(digest)
        .is_some_and(|stored| Some(stored) == digest(bundle_pem))
}

fn secret_value<'a>(secret: &'a Secret, key: &str) -> Option<&'a ByteString> {
    secret.data.as_ref()?.get(key)
}

fn secret_text<'a>(secret: &'a Secret, key: &str) -> Option<&'a str> {
    std::str::from_utf8(&secret_value(secret, key)?.0).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use pyramid_tls::Authority;

    use super::*;

    pub(super) const DAY: Duration = Duration::from_secs(86_400);
    /// The current time in tests, 2026-08-01T00:00:00Z.
    pub(super) const NOW_MS: u64 = 1_785_542_400_000;
    const WRITER_KEY: WriterKey<'_> = WriterKey {
        namespace: "shop",
        name: "main",
    };

    pub(super) struct TestClock(AtomicU64);

    impl TestClock {
        pub(super) fn new() -> Self {
            Self(AtomicU64::new(NOW_MS))
        }

        pub(super) fn set_seconds(&self, seconds: u64) {
            self.0.store(NOW_MS + seconds * 1000, Ordering::Relaxed);
        }
    }

    impl Clock for TestClock {
        fn wall_ms(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    fn settings() -> Settings {
        let mut settings = Settings::for_tests();
        settings.pki.writer_lifetime_seconds = 3000;
        settings
    }

    fn trust(clock: &TestClock) -> CaSecretData {
        CaSecretData::from_authority(Authority::generate("test.local", 100 * DAY, clock).unwrap())
    }

    fn next(trust: &CaSecretData, clock: &TestClock, existing: Option<&Secret>) -> Option<Secret> {
        writer_secret(trust, &settings(), WRITER_KEY, existing, clock).unwrap()
    }

    fn stored_secret(trust: &CaSecretData, clock: &TestClock) -> Secret {
        let mut secret = next(trust, clock, None).unwrap();
        secret.metadata.uid = Some("uid-1".to_owned());
        secret
    }

    fn leaf(trust: &CaSecretData, clock: &TestClock, secret: &Secret) -> RecognizedLeaf {
        let pem = |key| &secret_value(secret, key).unwrap().0;
        trust
            .authority
            .recognize(pem(PRIVATE_KEY_FILE), pem(CERTIFICATE_FILE), clock)
            .unwrap()
    }

    #[test]
    fn certificate_names_the_writer_and_its_hosts() {
        let clock = TestClock::new();
        let trust = trust(&clock);
        let secret = next(&trust, &clock, None).unwrap();
        let expected = RecognizedLeaf {
            identity: SpiffeId::writer("test.local", "shop", "main").unwrap(),
            dns_names: [
                "*.main-writer-peers.shop.svc.cluster.local",
                "*.main-writer-peers.shop.svc",
                "main-writer.shop.svc.cluster.local",
                "main-writer.shop.svc",
            ]
            .map(str::to_owned)
            .to_vec(),
            not_before_ms: NOW_MS - 300_000,
            not_after_ms: NOW_MS + 3_000_000,
        };
        assert_eq!(leaf(&trust, &clock, &secret), expected);
        assert_eq!(
            secret_value(&secret, BUNDLE_FILE).unwrap().0,
            trust.bundle_pem.as_bytes()
        );
        let metadata = ObjectMeta {
            name: Some("main-writer-tls".to_owned()),
            namespace: Some("shop".to_owned()),
            labels: Some(
                [(
                    "app.kubernetes.io/managed-by".to_owned(),
                    "pyramid-operator".to_owned(),
                )]
                .into(),
            ),
            ..ObjectMeta::default()
        };
        assert_eq!(secret.metadata, metadata);
        assert_eq!(secret.type_.as_deref(), Some("kubernetes.io/tls"));
        assert_eq!(secret.data.unwrap().len(), 3);
    }

    #[test]
    fn certificate_is_renewed_at_half_its_lifetime() {
        let clock = TestClock::new();
        let trust = trust(&clock);
        let secret = stored_secret(&trust, &clock);
        clock.set_seconds(1499);
        assert_eq!(next(&trust, &clock, Some(&secret)), None);
        clock.set_seconds(1500);
        let renewed = next(&trust, &clock, Some(&secret)).unwrap();
        assert_ne!(
            secret_value(&renewed, PRIVATE_KEY_FILE),
            secret_value(&secret, PRIVATE_KEY_FILE)
        );
        assert_eq!(renewed.metadata.uid.as_deref(), Some("uid-1"));
        assert_eq!(next(&trust, &clock, Some(&renewed)), None);
    }

    #[test]
    fn not_yet_valid_certificate_is_renewed_once() {
        let clock = TestClock::new();
        clock.set_seconds(8 * 3600);
        // The clock was also ahead when the CA was created.
        let trust = trust(&clock);
        let secret = stored_secret(&trust, &clock);
        clock.set_seconds(0);
        let renewed = next(&trust, &clock, Some(&secret)).unwrap();
        assert_eq!(next(&trust, &clock, Some(&renewed)), None);
    }

    #[test]
    fn bundle_change_keeps_the_leaf() {
        let clock = TestClock::new();
        let mut trust = trust(&clock);
        let secret = stored_secret(&trust, &clock);
        let other = Authority::generate("test.local", DAY, &clock).unwrap();
        trust.bundle_pem = bundle::join(&[&trust.bundle_pem, other.bundle_pem()]).unwrap();
        let updated = next(&trust, &clock, Some(&secret)).unwrap();
        assert_eq!(
            secret_value(&updated, BUNDLE_FILE).unwrap().0,
            trust.bundle_pem.as_bytes()
        );
        for same in [PRIVATE_KEY_FILE, CERTIFICATE_FILE] {
            assert_eq!(
                secret_value(&updated, same),
                secret_value(&secret, same),
                "{same}"
            );
        }
        assert_eq!(next(&trust, &clock, Some(&updated)), None);
    }

    #[test]
    fn leaf_from_another_root_is_replaced() {
        let clock = TestClock::new();
        let old = trust(&clock);
        let new = trust(&clock);
        let secret = stored_secret(&old, &clock);
        let both = bundle::join(&[&old.bundle_pem, &new.bundle_pem]).unwrap();
        let old = CaSecretData {
            bundle_pem: both.clone(),
            ..old
        };
        let new = CaSecretData {
            bundle_pem: both,
            ..new
        };
        let published = next(&old, &clock, Some(&secret)).unwrap();
        assert_eq!(next(&old, &clock, Some(&published)), None);
        let switched = next(&new, &clock, Some(&published)).unwrap();
        assert_ne!(
            secret_value(&switched, PRIVATE_KEY_FILE),
            secret_value(&published, PRIVATE_KEY_FILE)
        );
        assert_eq!(
            leaf(&new, &clock, &switched).not_after_ms,
            NOW_MS + 3_000_000
        );
    }

    #[test]
    fn damaged_secret_is_repaired() {
        let clock = TestClock::new();
        let trust = trust(&clock);
        let secret = stored_secret(&trust, &clock);
        assert_eq!(next(&trust, &clock, Some(&secret)), None);
        for key in [PRIVATE_KEY_FILE, CERTIFICATE_FILE, BUNDLE_FILE] {
            for change in [None, Some(ByteString(b"damaged".to_vec()))] {
                let mut changed = secret.clone();
                let data = changed.data.as_mut().unwrap();
                data.remove(key);
                data.extend(change.map(|value| (key.to_owned(), value)));
                let repaired = next(&trust, &clock, Some(&changed)).expect(key);
                assert_eq!(next(&trust, &clock, Some(&repaired)), None, "{key}");
            }
        }
        let empty = Secret {
            data: None,
            ..secret
        };
        assert!(next(&trust, &clock, Some(&empty)).is_some());
    }

    #[test]
    fn certificate_of_another_writer_is_replaced() {
        let clock = TestClock::new();
        let trust = trust(&clock);
        let secret = stored_secret(&trust, &clock);
        for other in [
            WriterKey {
                name: "other",
                ..WRITER_KEY
            },
            WriterKey {
                namespace: "other",
                ..WRITER_KEY
            },
        ] {
            let result = writer_secret(&trust, &settings(), other, Some(&secret), &clock).unwrap();
            assert!(result.is_some(), "{other:?}");
        }
        let elsewhere = Settings {
            cluster_domain: "corp.example".to_owned(),
            ..settings()
        };
        assert!(
            writer_secret(&trust, &elsewhere, WRITER_KEY, Some(&secret), &clock)
                .unwrap()
                .is_some()
        );
    }
}
