//! Obtains the pod's certificate from the issuer, stores it in a directory and renews it.
//!
//! The directory is an in-memory volume of the pod, so a restarted container does not need the
//! issuer. A certificate is renewed halfway through its lifetime, which lets the issuer be down for
//! the other half. Only the bootstrap configuration determines the trusted CAs. A changed bundle is
//! written to the directory immediately and a new certificate is requested soon after, or
//! immediately if the new bundle does not trust the current one. Another order of the same roots is
//! a change too, because the operator lists the signing root first. A certificate from another root
//! is renewed soon as well, so neither a restart nor an issuer that lags keeps the old root in use.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::bootstrap::TRUST_BUNDLE_KEY;
use pyramid_runtime::net::Connect;
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Backoff, Clock, Entropy, input, millis};
use pyramid_tls::{Error as TlsError, Tls, Validity, is_from_first_root, replace_bundle};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::pod::bootstrap::{BootstrapConfig, ConfigState};
use crate::pod::config::Timing;

/// Network policies admit a new Pod only after a moment, so its first failures are not logged.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// A renewal is delayed by up to the remaining lifetime divided by this number, so that pods that
/// started together do not renew together.
const JITTER_DIVISOR: u64 = 5;

/// Obtains and renews the pod's certificate.
pub(crate) struct CertificateManager {
    /// The TLS directory.
    pub(crate) directory: PathBuf,
    /// The path of the service account token.
    pub(crate) token: PathBuf,
    /// The path of the trust bundle, for error messages.
    pub(crate) bundle: PathBuf,
    pub(crate) connect: Arc<dyn Connect>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) timing: Timing,
}

/// The current certificate and its renewal state.
struct CurrentCertificate {
    tls: Tls,
    /// The bundle in the directory. It is empty if it could not be read, and is then written again.
    bundle_pem: String,
    /// The renewal time, in milliseconds since the Unix epoch.
    renew_at_ms: u64,
}

impl CertificateManager {
    /// Keeps a valid certificate in the directory forever. The first one is published through
    /// `tls`, which then reloads renewals by itself.
    pub(crate) async fn run(
        self,
        mut updates: watch::Receiver<ConfigState>,
        tls: watch::Sender<Option<Tls>>,
    ) {
        let mut current = self.open().await.inspect_err(|error| {
            if !matches!(error, TlsError::Missing { .. }) {
                tracing::info!("the existing certificate is unusable: {error}");
            }
        });
        if let Ok(current) = &current {
            tls.send_replace(Some(current.tls.clone()));
        }
        let mut backoff = Backoff::new(self.timing.issue_retry, self.timing.issue_retry_max);
        let mut last_error = String::new();
        let quiet_until = Instant::now() + QUIET_TIME;
        loop {
            let loaded = updates.borrow_and_update().as_ref().ok().map(Arc::clone);
            let mut wait = self.timing.poll;
            if let Some(loaded) = loaded {
                if let Ok(current) = &mut current {
                    self.install_bundle(current, &loaded).await;
                }
                if self.is_due(current.as_ref().ok()) {
                    match self.issue(&loaded).await {
                        Ok(issued) => {
                            last_error.clear();
                            backoff.reset();
                            if current.is_err() {
                                tls.send_replace(Some(issued.tls.clone()));
                            }
                            // The published `Tls` reloads the directory by itself.
                            current = Ok(issued);
                        }
                        Err(IssueError {
                            message,
                            retry_after,
                        }) => {
                            // Without jitter, the refused Pods would all return together.
                            wait = retry_after + backoff.next_jittered(&*self.entropy);
                            if last_error != message && Instant::now() >= quiet_until {
                                tracing::warn!(
                                    "failed to obtain a certificate, retrying: {message}"
                                );
                                last_error = message;
                            }
                        }
                    }
                }
            }
            let again = Instant::now() + wait;
            tokio::select! {
                changed = updates.changed() => if changed.is_err() { return },
                () = sleep_until(again) => {}
            }
        }
    }

    fn is_due(&self, current: Option<&CurrentCertificate>) -> bool {
        current.is_none_or(|current| {
            current
                .tls
                .status()
                .validity()
                .is_due(current.renew_at_ms, self.clock.wall_ms())
        })
    }

    async fn open(&self) -> Result<CurrentCertificate, TlsError> {
        let directory = self.directory.clone();
        let clock = Arc::clone(&self.clock);
        let opened = tokio::task::spawn_blocking(move || {
            let bundle_pem = std::fs::read_to_string(directory.join(TRUST_BUNDLE_KEY));
            let has_first_root = is_from_first_root(&directory, &*clock);
            Tls::open(&directory, clock)
                .map(|tls| (tls, bundle_pem.unwrap_or_default(), has_first_root))
        });
        let (tls, bundle_pem, has_first_root) =
            opened.await.expect("reading a directory does not panic")?;
        let renew_at_ms = renewal_ms(tls.status().validity(), self.entropy.u64());
        let mut current = CurrentCertificate {
            tls,
            bundle_pem,
            renew_at_ms,
        };
        if !has_first_root {
            self.renew_soon(&mut current);
        }
        Ok(current)
    }

    fn renew_soon(&self, current: &mut CurrentCertificate) {
        let spread = random_below(self.timing.spread, self.entropy.u64());
        current.renew_at_ms = current
            .renew_at_ms
            .min(self.clock.wall_ms().saturating_add(spread));
    }

    /// Obtains a certificate for a new key and writes both to the directory.
    async fn issue(&self, loaded: &BootstrapConfig) -> Result<CurrentCertificate, IssueError> {
        let path = self.token.clone();
        let token = tokio::task::spawn_blocking(move || read_token(&path))
            .await
            .expect("reading a file does not panic")?;
        let issuer = pyramid_tls::Issuer {
            address: loaded.bootstrap.issuer.clone(),
            trust_domain: loaded.bootstrap.trust_domain.clone(),
            bundle_pem: loaded.trust_bundle_pem.clone(),
            bundle: self.bundle.clone(),
            connect: Arc::clone(&self.connect),
            clock: Arc::clone(&self.clock),
        };
        let identity = issuer
            .issue_into(&self.directory, token)
            .await
            .map_err(|error| IssueError {
                message: error_chain(&error),
                retry_after: error.retry_after(),
            })?;
        let current = self
            .open()
            .await
            .map_err(|error| IssueError::new(error_chain(&error)))?;
        let not_after = pyramid_tls::Timestamp {
            ms: current.tls.status().not_after_ms,
        };
        tracing::info!(%identity, %not_after, "obtained a certificate");
        Ok(current)
    }

    /// Installs the trust bundle from the bootstrap configuration if it has changed.
    async fn install_bundle(&self, current: &mut CurrentCertificate, loaded: &BootstrapConfig) {
        if current.bundle_pem == loaded.trust_bundle_pem {
            return;
        }
        let directory = self.directory.clone();
        let clock = Arc::clone(&self.clock);
        let bundle = loaded.trust_bundle_pem.clone();
        let replaced =
            tokio::task::spawn_blocking(move || replace_bundle(&directory, &bundle, &*clock)).await;
        match replaced.expect("writing a directory does not panic") {
            Ok(()) => {
                current.bundle_pem.clone_from(&loaded.trust_bundle_pem);
                self.renew_soon(current);
                tracing::info!("the trust bundle has changed");
            }
            Err(error) => {
                // The bundle is written together with the next certificate.
                current.renew_at_ms = self.clock.wall_ms();
                tracing::debug!("the new bundle does not trust the current certificate: {error}");
            }
        }
    }
}

/// Returns the renewal time of a certificate: half of its lifetime, plus jitter.
fn renewal_ms(validity: Validity, random: u64) -> u64 {
    let renewal_ms = validity.renewal_ms();
    let left_ms = validity.not_after_ms.saturating_sub(renewal_ms);
    renewal_ms
        + random
            .checked_rem(left_ms / JITTER_DIVISOR + 1)
            .unwrap_or(0)
}

/// Returns a random number of milliseconds, up to `most`.
fn random_below(most: Duration, random: u64) -> u64 {
    random
        .checked_rem(millis(most).saturating_add(1))
        .unwrap_or(0)
}

/// The maximum token size. Kubernetes tokens are about 1 kB.
const TOKEN_BYTES_MAX: u64 = 64 << 10;

/// A failed attempt to obtain a certificate. It is retried.
#[derive(Clone, Debug, PartialEq, Eq)]
struct IssueError {
    /// The message to log. It never contains the token.
    message: String,
    /// The delay that the issuer suggested.
    retry_after: Duration,
}

impl IssueError {
    fn new(message: String) -> Self {
        Self {
            message,
            retry_after: Duration::ZERO,
        }
    }
}

fn read_token(path: &Path) -> Result<String, IssueError> {
    let token = input::read_file(path, TOKEN_BYTES_MAX)
        .map_err(|error| IssueError::new(format!("{}: {error}", path.display())))?;
    Ok(token.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use pyramid_tls::authority::BACKDATED;

    use super::*;

    #[test]
    fn renewal_is_between_50_and_60_percent_of_lifetime() {
        const START_MS: u64 = 1_000_000;
        let not_before_ms = START_MS - millis(BACKDATED);
        let validity = Validity {
            not_before_ms,
            not_after_ms: START_MS + 1_000,
        };
        for (random, after_ms) in [(0, 500), (100, 600), (101, 500), (1_009, 600)] {
            assert_eq!(
                renewal_ms(validity, random),
                START_MS + after_ms,
                "{random}"
            );
        }
        // A certificate whose lifetime is shorter than its backdating is renewed when it expires.
        let short = Validity {
            not_after_ms: START_MS - 1,
            ..validity
        };
        assert_eq!(renewal_ms(short, 7), START_MS - 1);
    }
}
