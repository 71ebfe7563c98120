//! [`Signing`] suspends the signing of URLs after a failure.
//!
//! On Azure and Google, signing is a call to another service, with a role of its own. While it
//! fails, the Writer can still read the chunks, and sends their records itself.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a read waits for a signed URL.
pub(crate) const SIGNING_TIMEOUT: Duration = Duration::from_secs(5);

/// How long no URL is requested after a failure, so that not every chunk waits for one.
const SUSPENSION: Duration = Duration::from_secs(30);

/// The time of the last failure to sign a URL, unless an attempt has succeeded since.
#[derive(Debug, Default)]
pub(crate) struct Signing(Mutex<Option<Instant>>);

impl Signing {
    pub(crate) fn is_suspended(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < SUSPENSION)
    }

    /// Suspends signing. Only the first failure of an outage is logged.
    pub(crate) fn record_failure(&self, error: &str) {
        if self.0.lock().replace(Instant::now()).is_none() {
            tracing::warn!(
                error,
                "failed to sign a URL; the Writer reads chunks for its clients until signing works"
            );
        }
    }

    pub(crate) fn record_success(&self) {
        if self.0.lock().take().is_some() {
            tracing::info!("signing URLs works again");
        }
    }
}
