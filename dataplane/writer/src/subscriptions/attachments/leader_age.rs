//! How long pushers have had to reach this leader.

use std::time::Duration;

use super::Attachments;

impl Attachments {
    /// Returns for how long this replica has led in `term`, or `None` if that has only just begun.
    pub(crate) fn leader_age(&self, term: u64) -> Option<Duration> {
        let leadership = self.registry.lock().leadership;
        Some(
            leadership
                .filter(|it| it.term == term)?
                .started_at
                .elapsed(),
        )
    }
}
