//! How long pushers have had to reach this leader.

use std::time::Duration;

use tokio::time::Instant;

use super::Attachments;
use crate::subscriptions::leases::LEASE_DURATION;

impl Attachments {
    /// Returns for how long this replica has led in `term`, or `None` if that has only just begun.
    pub(crate) fn leader_age(&self, term: u64) -> Option<Duration> {
        let leadership = self.registry.lock().leadership;
        let (_, grants_from) = leadership.filter(|(own, _)| *own == term)?;
        Some((Instant::now() + LEASE_DURATION).saturating_duration_since(grants_from))
    }
}
