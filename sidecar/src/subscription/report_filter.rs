//! [`ReportFilter`] leaves the shards for which this pusher stands by out of its reports.

use std::collections::BTreeMap;

use pyramid_protocol::assignment::STANDBY_REPORTS_MAX;
use pyramid_protocol::pb::v1::{self as pb, DeliveryMode};
use pyramid_protocol::shard::cursor_name;

/// The cursors that are reported.
///
/// The Writer takes a missing report for a standby. A cursor therefore stays here after the loss of
/// its lease, also across calls, until a report has shown that its last push has ended.
#[derive(Debug, Default)]
pub(super) struct ReportFilter(BTreeMap<String, Reporting>);

#[derive(Debug, PartialEq, Eq)]
enum Reporting {
    Always,
    UntilBlank,
}

impl ReportFilter {
    /// Follows an assignment. Returns whether it adds a cursor, so that a full report is needed.
    pub(super) fn follow(&mut self, assignment: &pb::Assignment) -> bool {
        let before = std::mem::take(&mut self.0);
        let is_exclusive = assignment.mode() == DeliveryMode::Exclusive;
        let mut has_added = false;
        for (index, assigned) in assignment.streams.iter().enumerate() {
            let cursor = cursor_name(&assigned.stream, assigned.shard);
            if !is_exclusive || assigned.leased || index < STANDBY_REPORTS_MAX {
                has_added |= !before.contains_key(&cursor);
                self.0.insert(cursor, Reporting::Always);
            } else if before.contains_key(&cursor) {
                self.0.insert(cursor, Reporting::UntilBlank);
            }
        }
        has_added
    }

    /// Returns whether the Writer needs the report. If so, the caller must send it.
    pub(super) fn admit(&mut self, report: &pb::StreamReport) -> bool {
        let cursor = cursor_name(&report.stream, report.shard);
        let Some(reporting) = self.0.get(&cursor) else {
            return false;
        };
        if *reporting == Reporting::UntilBlank && report.is_blank() {
            self.0.remove(&cursor);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use pb::PushState::{self, Pushing, Standby};

    use super::*;

    fn assignment(mode: DeliveryMode, leased: Option<usize>) -> pb::Assignment {
        let streams = (0..20).map(|number: usize| pb::AssignedStream {
            stream: number.to_string(),
            leased: leased == Some(number),
            ..Default::default()
        });
        pb::Assignment {
            mode: mode.into(),
            streams: streams.collect(),
            ..Default::default()
        }
    }

    fn count_admitted(filter: &mut ReportFilter, state: PushState) -> usize {
        let reports = (0..20).map(|number: usize| pb::StreamReport {
            stream: number.to_string(),
            state: state.into(),
            ..Default::default()
        });
        reports.filter(|it| filter.admit(it)).count()
    }

    #[test]
    fn shard_is_reported_from_its_lease_until_its_release() {
        let mut filter = ReportFilter::default();
        for (leased, needs_full_report, state, further) in [
            (None, true, Standby, 0),
            (Some(15), true, Standby, 1),
            (Some(15), false, Pushing, 1),
            (None, false, Pushing, 1),
            (None, false, Standby, 1),
            (None, false, Standby, 0),
        ] {
            let assignment = assignment(DeliveryMode::Exclusive, leased);
            assert_eq!(filter.follow(&assignment), needs_full_report);
            assert_eq!(
                count_admitted(&mut filter, state),
                STANDBY_REPORTS_MAX + further
            );
        }
        assert!(filter.follow(&assignment(DeliveryMode::Broadcast, None)));
        assert_eq!(count_admitted(&mut filter, Standby), 20);
    }
}
