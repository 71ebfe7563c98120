//! Decides how long a metadata service that hands out no token is waited for.
//!
//! Google's service refuses connections in the first seconds of a Pod. Azure's returns 404 or 410
//! while it is updated. A machine outside of the cloud fails in the same ways, so only time tells a
//! service that is not ready from a missing one.

use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::failure::{Failure, MetadataState};

/// How long a service may fail before it counts as missing. Azure asks its clients to retry a 410
/// for this long.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(70);

/// Returns whether a request with these headers goes to a metadata service. Each provider requires
/// its header, whereas variables such as `GCE_METADATA_HOST` can change the address.
pub(super) fn is_metadata_request(headers: &HeaderMap) -> bool {
    headers.contains_key("metadata-flavor") || headers.contains_key("metadata")
}

/// Returns whether a metadata service that is not ready can cause `failure`.
fn may_be_unready(failure: &Failure) -> bool {
    match failure {
        Failure::Transport(cause) => !cause.is_permanent(),
        Failure::Response(response) => {
            matches!(response.status, 404 | 410) || response.is_transient()
        }
        Failure::Credentials { .. }
        | Failure::InvalidKey(_)
        | Failure::InvalidResponse(_)
        | Failure::UnsortedListing => false,
    }
}

/// The start of the metadata service's current outage.
#[derive(Debug, Default)]
pub(super) struct MetadataOutage(Mutex<Option<Instant>>);

impl MetadataOutage {
    pub(super) fn record_success(&self) {
        *self.0.lock() = None;
    }

    pub(super) fn record_failure(&self, failure: &Failure) -> MetadataState {
        if !may_be_unready(failure) {
            return MetadataState::Failed;
        }
        let mut since = self.0.lock();
        if since.get_or_insert_with(Instant::now).elapsed() < OUTAGE_MAX {
            MetadataState::Unready
        } else {
            MetadataState::Failed
        }
    }

    /// Returns whether the service has begun to fail less than [`OUTAGE_MAX`] ago.
    pub(super) fn is_recent(&self) -> bool {
        self.0
            .lock()
            .is_some_and(|since| since.elapsed() < OUTAGE_MAX)
    }
}
