//! Tells a copy of a database from its original. This module performs no I/O.
//!
//! A database that was loaded from a dump has the identity of the dumped one. It must wait for as long as
//! a pusher reports on another database with that identity, and is the successor after that.
//!
//! Only pushers of one tenant are compared. Every reader of a stream can learn a database's identity, and
//! could otherwise stop its outbox.

use std::collections::BTreeMap;
use std::time::Duration;

use pyramid_protocol::pb::v1::ReportOutboxRequest;
use pyramid_state::Tenant;
use tokio::time::Instant;

use super::SILENCE_MAX;
use crate::memory::MemoryReservation;

/// The memory that [`RunningPushers`] takes for one pusher, with the name of its tenant.
pub(crate) const PUSHER_BYTES: usize = 384;

/// The pushers that have not stopped, by tenant, identity of the database and instance. The reports of a
/// stream cannot replace this list, because they keep only one pusher of each database.
#[derive(Default)]
pub(super) struct RunningPushers(BTreeMap<(Tenant, String, u64), LastReport>);

struct LastReport {
    copy_id: u32,
    received_at: Instant,
    _memory: MemoryReservation,
}

impl RunningPushers {
    /// Notes a report that has just arrived.
    pub(super) fn update(
        &mut self,
        tenant: &Tenant,
        report: &ReportOutboxRequest,
        memory: MemoryReservation,
    ) {
        let key = (tenant.clone(), report.database_id.clone(), report.instance);
        if report.has_stopped {
            self.0.remove(&key);
        } else if !report.database_id.is_empty() {
            let last = LastReport {
                copy_id: report.copy_id,
                received_at: Instant::now(),
                _memory: memory,
            };
            self.0.insert(key, last);
        }
    }

    pub(super) fn remove_silent(&mut self) {
        self.0
            .retain(|_, it| it.received_at.elapsed() < SILENCE_MAX);
    }

    /// Returns whether the database of a report has an original, or `None` if that is unknown.
    pub(super) fn has_original(
        &self,
        tenant: &Tenant,
        report: &ReportOutboxRequest,
        may_lack_reports: bool,
    ) -> Option<bool> {
        let key = |instance: u64| (tenant.clone(), report.database_id.clone(), instance);
        let others = (self.0.range(key(0)..=key(u64::MAX)))
            .filter(|((.., instance), _)| *instance != report.instance)
            .map(|(_, it)| (it.copy_id, it.received_at.elapsed()));
        has_original(
            report.is_new_copy.then_some(report.copy_id),
            others,
            may_lack_reports,
        )
    }
}

/// Decides whether a database has an original. `new_copy` is its `copy_id` if it is a new copy. `others` has
/// that id and the age of the last report
/// of each other pusher with the same identity.
fn has_original(
    new_copy: Option<u32>,
    others: impl IntoIterator<Item = (u32, Duration)>,
    may_lack_reports: bool,
) -> Option<bool> {
    let Some(copy_id) = new_copy else {
        return Some(false);
    };
    let is_original = |(other, age): (u32, Duration)| other != copy_id && age < SILENCE_MAX;
    let is_found = others.into_iter().any(is_original);
    (is_found || !may_lack_reports).then_some(is_found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_current_report_of_another_copy_is_an_original() {
        let now = Duration::ZERO;
        // The answers are those of a settled leader, and of a new one.
        for (new_copy, others, expected) in [
            (None, vec![], [Some(false), Some(false)]),
            (None, vec![(0, now), (1, now)], [Some(false), Some(false)]),
            (Some(1), vec![], [Some(false), None]),
            (Some(1), vec![(1, now), (1, now)], [Some(false), None]),
            (Some(1), vec![(0, SILENCE_MAX)], [Some(false), None]),
            (Some(1), vec![(1, now), (0, now)], [Some(true), Some(true)]),
            (
                Some(3),
                vec![(4, SILENCE_MAX / 2)],
                [Some(true), Some(true)],
            ),
        ] {
            let found = [false, true].map(|it| has_original(new_copy, others.clone(), it));
            assert_eq!(found, expected, "{new_copy:?} {others:?}");
        }
    }
}
