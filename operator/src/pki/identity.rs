//! The operator's own certificate, which the webhook, the issuer and the Writer client present.
//!
//! Each replica issues its own into a memory-backed directory. It does so at startup, after half of
//! the lifetime, when the clock moves back to before the start of validity, and when the CA
//! changes.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::{ParseSpiffeIdError, SpiffeId};
use pyramid_runtime::Clock;
use pyramid_runtime::text::error_chain;
use pyramid_tls::authority::{self, IssuedCertificate, LeafUsage, Request};
use pyramid_tls::{Tls, write_directory};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::pki::authority::CaSecretData;
use crate::settings::Settings;

/// The name of the Service for the webhook and the issuer.
pub(crate) const SERVICE_NAME: &str = "pyramid-operator";
/// The interval between renewal checks. Polling is used because the wall clock may jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// An error while issuing the operator's certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The configured trust domain is invalid.
    #[error("the trust domain is not valid in a SPIFFE ID")]
    Identity(#[source] ParseSpiffeIdError),
    /// The CA could not issue the certificate.
    #[error("issue the operator's certificate")]
    Issue(#[source] authority::Error),
    /// The directory is not writable. Check the volume mount.
    #[error("write the operator's certificate to --identity-dir")]
    Write(#[source] io::Error),
    /// The new certificate is unusable, which points to a wrong clock or bundle.
    #[error("load the operator's certificate")]
    Load(#[source] pyramid_tls::Error),
}

/// The directory for the certificate and the namespace for its DNS names.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdentityLocation<'a> {
    pub(crate) directory: &'a Path,
    pub(crate) namespace: &'a str,
}

/// Issues a certificate and loads it. Blocks while writing and reading three small files.
pub(crate) fn open(
    location: IdentityLocation<'_>,
    trust: &CaSecretData,
    settings: &Settings,
    clock: Arc<dyn Clock>,
) -> Result<Tls, Error> {
    write(location, trust, settings, &*clock)?;
    Tls::open(location.directory, clock).map_err(Error::Load)
}

fn write(
    IdentityLocation {
        directory,
        namespace,
    }: IdentityLocation<'_>,
    trust: &CaSecretData,
    settings: &Settings,
    clock: &dyn Clock,
) -> Result<(), Error> {
    let host = format!("{SERVICE_NAME}.{namespace}.svc");
    let request = Request {
        identity: SpiffeId::operator(&trust.trust_domain).map_err(Error::Identity)?,
        usage: LeafUsage::ServerAndClient,
        dns_names: vec![format!("{host}.{}", settings.cluster_domain), host],
        ip_addresses: Vec::new(),
        lifetime: Duration::from_secs(settings.pki.pod_lifetime_seconds.into()),
    };
    let issued: IssuedCertificate = trust
        .authority
        .issue(&request, clock)
        .map_err(Error::Issue)?;
    write_directory(directory, &issued, &trust.bundle_pem).map_err(Error::Write)
}

/// Renews the certificate whenever necessary, until `shutdown`.
pub(crate) async fn renew_periodically(
    tls: Tls,
    namespace: String,
    mut trust: watch::Receiver<Arc<CaSecretData>>,
    settings: Settings,
    clock: Arc<dyn Clock>,
    shutdown: CancellationToken,
) {
    loop {
        let is_changed = tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            changed = trust.changed() => if changed.is_ok() { true } else { return },
            () = sleep(CHECK_INTERVAL) => false,
        };
        let validity = tls.status().validity();
        if !is_changed && !validity.is_due(validity.renewal_ms(), clock.wall_ms()) {
            continue;
        }
        let current = Arc::clone(&trust.borrow_and_update());
        if let Err(error) = renew(&tls, &namespace, current, settings.clone(), &clock).await {
            // Retry at the next check, long before the certificate expires.
            trust.mark_changed();
            tracing::error!(
                "renewing the operator's certificate failed, retrying: {}",
                error_chain(&error)
            );
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }
}

async fn renew(
    tls: &Tls,
    namespace: &str,
    trust: Arc<CaSecretData>,
    settings: Settings,
    clock: &Arc<dyn Clock>,
) -> Result<(), Error> {
    let directory = tls.directory().to_owned();
    let namespace = namespace.to_owned();
    let clock = Arc::clone(clock);
    tokio::task::spawn_blocking(move || {
        let location = IdentityLocation {
            directory: &directory,
            namespace: &namespace,
        };
        write(location, &trust, &settings, &*clock)
    })
    .await
    .expect("writing a directory does not panic")?;
    tls.reload().await.map_err(Error::Load)?;
    tracing::info!(
        serial = tls.status().serial,
        "renewed the operator's certificate"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use pyramid_tls::{Authority, bundle};
    use tempfile::TempDir;
    use tokio::task::JoinSet;

    use super::*;
    use crate::pki::tests::{DAY, NOW_MS, TestClock};

    struct Fixture {
        clock: Arc<TestClock>,
        directory: TempDir,
        settings: Settings,
    }

    impl Fixture {
        fn new() -> Self {
            let clock = Arc::new(TestClock::new());
            Self {
                clock,
                directory: TempDir::new().unwrap(),
                settings: Settings::for_tests(),
            }
        }

        fn authority(&self) -> Authority {
            Authority::generate("test.local", 100 * DAY, &*self.clock).unwrap()
        }

        fn open(&self, trust: &CaSecretData) -> Tls {
            let location = IdentityLocation {
                directory: self.directory.path(),
                namespace: "pyramid-system",
            };
            open(location, trust, &self.settings, self.clock.clone()).unwrap()
        }
    }

    #[test]
    fn certificate_names_the_operator_and_its_service() {
        let fixture = Fixture::new();
        let trust = CaSecretData::from_authority(fixture.authority());
        let tls = fixture.open(&trust);
        let read = |name: &str| std::fs::read(fixture.directory.path().join(name)).unwrap();
        let leaf = trust
            .authority
            .recognize(&read("tls.key"), &read("tls.crt"), &*fixture.clock)
            .unwrap();
        let expected = authority::RecognizedLeaf {
            identity: SpiffeId::operator("test.local").unwrap(),
            dns_names: vec![
                "pyramid-operator.pyramid-system.svc.cluster.local".to_owned(),
                "pyramid-operator.pyramid-system.svc".to_owned(),
            ],
            not_before_ms: NOW_MS - 300_000,
            not_after_ms: NOW_MS + 86_400_000,
        };
        assert_eq!(leaf, expected);
        assert_eq!(tls.identity(), &expected.identity);
        assert_eq!(
            authority::leaf_serial(&read("tls.crt")),
            Some(tls.status().serial)
        );
    }

    async fn wait_for_new_serial(tls: &Tls, old: &str) -> String {
        loop {
            let serial = tls.status().serial;
            if serial != old {
                return serial;
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn renews_on_schedule_clock_change_and_new_root() {
        let fixture = Fixture::new();
        let old = CaSecretData::from_authority(fixture.authority());
        let tls = fixture.open(&old);
        let first = tls.status().serial;
        let old_root = old.bundle_pem.clone();
        let (sender, trust) = watch::channel(Arc::new(old));
        let mut tasks = JoinSet::new();
        let shutdown = CancellationToken::new();
        let clock: Arc<dyn Clock> = fixture.clock.clone();
        let namespace = "pyramid-system".to_owned();
        let renewing = renew_periodically(
            tls.clone(),
            namespace,
            trust,
            fixture.settings.clone(),
            clock,
            shutdown.clone(),
        );
        tasks.spawn(renewing);
        sleep(100 * CHECK_INTERVAL).await;
        assert_eq!(tls.status().serial, first);

        fixture.clock.set_seconds(43_200);
        let second = wait_for_new_serial(&tls, &first).await;

        // Simulate correcting a clock that was twelve hours ahead.
        fixture.clock.set_seconds(0);
        let second = wait_for_new_serial(&tls, &second).await;

        let new = CaSecretData::from_authority(fixture.authority());
        let both = bundle::join(&[&old_root, &new.bundle_pem]).unwrap();
        sender.send_replace(Arc::new(CaSecretData {
            bundle_pem: both.clone(),
            ..new
        }));
        wait_for_new_serial(&tls, &second).await;
        let digest = hex::encode(bundle::digest(&both).unwrap());
        assert_eq!(tls.status().bundle_sha256, digest);
        shutdown.cancel();
        tasks.join_next().await.unwrap().unwrap();
    }
}
