//! [`StreamSettings`]: the part of an assignment that concerns one stream, and the effect of a
//! change. This module performs no I/O.

use std::time::Duration;

use pyramid_protocol::pb::v1::{self as pb, StartFrom};
use pyramid_protocol::{Offset, Position};
use tokio::time::Instant;

use crate::application::negotiation::{StreamView, first_position};
use crate::delivery::halt::HaltReason;
use crate::delivery::parking::{ParkedRun, ParkingTarget};
use crate::delivery::skips::Skips;

/// An assignment with its sequence number and arrival time.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedAssignment {
    pub(crate) number: u64,
    pub(crate) assignment: pb::Assignment,
    /// The time from which its leases are measured.
    pub(crate) received_at: Instant,
}

/// The settings of a stream, from its assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StreamSettings {
    /// The id of the stream that currently has the name. A change only wakes the worker.
    pub(crate) stream_id: u64,
    pub(crate) start_from: StartFrom,
    /// The start that the Writer has stored, if any.
    pub(crate) start: Option<Position>,
    /// Whether an application without a position has lost it, because the subscription has only one
    /// database, and that has had a position in this stream.
    pub(crate) has_had_position: bool,
    pub(crate) is_broadcast: bool,
    pub(crate) paused: bool,
    pub(crate) archived_only: bool,
    pub(crate) push_timeout: Duration,
    pub(crate) skips: Skips,
    pub(crate) retry_token: String,
    /// The target for rejected records, or `None` if they halt the stream.
    pub(crate) parking: Option<ParkingTarget>,
    /// The parked records that a pusher last reported. It changes with every parked record.
    pub(crate) parked: Option<ParkedRun>,
    /// The total that the Writer remembers.
    pub(crate) parked_records: u64,
    /// Set if the Writer has the positions.
    pub(crate) at_least_once: Option<AtLeastOnce>,
    /// The Writer's latest request to check the position.
    pub(crate) check_ticket: Option<pb::FlushTicket>,
}

/// The settings that only an at-least-once subscription has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AtLeastOnce {
    epoch: u64,
    replay_index: u64,
}

impl StreamSettings {
    /// Returns the settings of an assigned stream, or `None` if the stream does not exist.
    /// `skips` are those of the stream's first shard.
    pub(crate) fn from_assignment(
        assignment: &pb::Assignment,
        assigned: &pb::AssignedStream,
        skips: &[pb::Skip],
        default_timeout: Duration,
    ) -> Option<Self> {
        let up_to = assigned
            .parked_up_to
            .and_then(|up_to| Position::try_from(up_to).ok());
        // A retry resets the count, even if no pusher was running at the time.
        let up_to = up_to.filter(|_| assigned.retry_hash == retry_hash(&assignment.retry_token));
        Some(Self {
            stream_id: assigned.stream_id?,
            start_from: match assignment.start_from() {
                StartFrom::Latest => StartFrom::Latest,
                StartFrom::Earliest | StartFrom::Unspecified => StartFrom::Earliest,
            },
            start: assigned.start.and_then(|it| it.try_into().ok()),
            has_had_position: assigned.has_had_position
                && assignment.mode() == pb::DeliveryMode::Exclusive
                && !assignment.at_least_once,
            is_broadcast: assignment.mode() != pb::DeliveryMode::Exclusive,
            paused: assignment.paused,
            archived_only: assignment.archived_only,
            push_timeout: match assignment.push_timeout_ms {
                0 => default_timeout,
                ms => Duration::from_millis(ms.into()),
            },
            skips: Skips::from_assignment(skips),
            retry_token: assignment.retry_token.clone(),
            parking: assignment.parking.as_ref().map(|parking| ParkingTarget {
                stream: parking.stream.clone(),
                in_a_row_max: parking.max_in_a_row,
                after: (parking.after_ms > 0)
                    .then(|| Duration::from_millis(parking.after_ms.into())),
                is_source_parking_stream: assigned.is_parking_stream,
                refusal: Some(assigned.parking_refusal.clone()).filter(|text| !text.is_empty()),
            }),
            parked: up_to.map(|up_to| ParkedRun {
                up_to,
                records: assigned.parked_in_a_row,
            }),
            parked_records: assigned.parked_records,
            at_least_once: assignment.at_least_once.then_some(AtLeastOnce {
                epoch: assignment.epoch,
                replay_index: assignment.replay_index,
            }),
            check_ticket: assignment.check_ticket,
        })
    }

    /// Returns the start of an application without a position. It may have to be archived first.
    pub(crate) fn start_in(&self, mut stream: StreamView) -> Position {
        match self.start {
            Some(start) if start.stream_id == stream.stream_id => return start,
            // The stream was created again, and so after the subscription has listed it.
            Some(_) => stream.next_offset = Offset::START,
            None => {}
        }
        // An emptied database needs the trimmed records too, so it must halt if there are any.
        if self.has_had_position && self.stream_id == stream.stream_id.get() {
            stream.first_offset = Offset::START;
        }
        if self.archived_only
            && self.start.is_none()
            && let Some(archived) = stream.archived_offset
        {
            stream.next_offset = archived.max(stream.first_offset);
        }
        first_position(self.start_from, stream)
    }

    /// Returns whether the application may not store its start yet. A start that a recovery has lost
    /// is never archived, and must lead to a halt.
    pub(crate) fn start_awaits_archive(&self, stream: StreamView, start: Position) -> bool {
        start.epoch == stream.epoch && self.awaits_archive(stream, start.offset)
    }

    /// Explains why an application without a position does not start at offset 0.
    pub(crate) fn start_reason(&self) -> &'static str {
        match (self.start, self.start_from) {
            (Some(_), _) => {
                "startFrom is Latest, and the stream ended there when the subscription listed it"
            }
            (None, StartFrom::Latest) => {
                "startFrom is Latest, and in Broadcast mode that is the stream's current end"
            }
            (None, _) => "the earlier records are trimmed",
        }
    }

    /// Returns whether the application may not store this offset in the stream's current epoch yet.
    pub(crate) fn awaits_archive(&self, stream: StreamView, offset: Offset) -> bool {
        self.archived_only && stream.archived_offset.is_none_or(|end| end < offset)
    }

    /// Returns whether all that a worker knows is outdated, because the guarantee has changed, or a
    /// recovery or a replay has moved the positions in the Writer.
    pub(crate) fn needs_restart(&self, before: &Self) -> bool {
        self.at_least_once != before.at_least_once
    }

    /// Returns whether the configuration has changed, as opposed to the pusher's own progress or a ticket.
    pub(crate) fn is_reconfigured(&self, before: &Self) -> bool {
        // This runs several times per push, nearly always with the same settings.
        if std::ptr::eq(self, before) {
            return false;
        }

        Self {
            has_had_position: before.has_had_position,
            parked: before.parked,
            parked_records: before.parked_records,
            check_ticket: before.check_ticket,
            ..self.clone()
        } != *before
    }

    /// Returns whether the change from `before` ends this halt, so that the rejected record is
    /// read again, and then skipped or pushed. If a recovery has lost it, the read leads to the halt
    /// that a move ends.
    pub(crate) fn ends_halt(&self, before: &Self, halt: &HaltReason) -> bool {
        let HaltReason::Rejected { offset, .. } = halt else {
            return false;
        };
        let rejected = *offset..Offset::new(offset.get().saturating_add(1));
        self.retry_token != before.retry_token
            || self.skips.has_new_skip(&before.skips, &rejected)
            || self.skips.has_new_move(&before.skips)
            || (self.parking.is_some() && self.is_reconfigured(before))
    }
}

/// Returns why this pusher must not push the streams of an assignment. With a newer Writer, a guess
/// could start at the wrong record, or push without a lease.
pub(crate) fn unsupported_reason(
    assignment: &pb::Assignment,
    is_http: bool,
) -> Option<&'static str> {
    if assignment.at_least_once && !is_http {
        return Some("at-least-once delivery needs an HTTP target; use http://HOST:PORT/PATH");
    }
    if pb::DeliveryMode::try_from(assignment.mode).is_err() {
        return Some("this pusher does not support the subscription's delivery mode; upgrade it");
    }
    if StartFrom::try_from(assignment.start_from).is_err() {
        return Some("this pusher does not support the subscription's start position; upgrade it");
    }
    None
}

/// Returns the short form of a retry token that is stored with the count of parked records.
pub(crate) fn retry_hash(retry_token: &str) -> u32 {
    pyramid_protocol::checksum::crc32c(retry_token.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    type Change = fn(&mut pb::Assignment, &mut pb::AssignedStream);

    fn settings(changes: &[Change]) -> StreamSettings {
        let mut assignment = pb::Assignment::default();
        let mut assigned = pb::AssignedStream {
            stream_id: Some(7),
            ..Default::default()
        };
        for change in changes {
            change(&mut assignment, &mut assigned);
        }
        StreamSettings::from_assignment(
            &assignment,
            &assigned,
            &assigned.skips,
            Duration::from_secs(1),
        )
        .unwrap()
    }

    fn at(offset: u64) -> pb::Position {
        pb::Position {
            stream_id: 7,
            epoch: 1,
            offset,
        }
    }

    fn skip(offset: u64) -> pb::Skip {
        pb::Skip {
            at: Some(at(offset)),
            ..pb::Skip::default()
        }
    }

    #[test]
    fn only_an_emptied_exclusive_database_starts_before_a_trim() {
        let exclusive: Change = |all, _| all.set_mode(pb::DeliveryMode::Exclusive);
        let emptied: Change = |_, one| one.has_had_position = true;
        let at_least_once: Change = |all, _| all.at_least_once = true;
        for (changes, offset) in [
            (&[exclusive, emptied][..], 0),
            (&[exclusive], 5),
            (&[emptied], 5),
            (&[exclusive, emptied, at_least_once], 5),
        ] {
            let stream = crate::application::negotiation::tests::stream();
            assert_eq!(settings(changes).start_in(stream).offset.get(), offset);
        }
    }

    #[test]
    fn rejection_ends_with_a_retry_its_skip_or_a_parking_change() {
        let nothing: Change = |_, _| {};
        let park: Change = |all, _| all.parking = Some(pb::Parking::default());
        let timeout: Change = |all, _| all.push_timeout_ms = 5;
        let cases: [(Change, Change, bool); 9] = [
            (nothing, |all, _| all.retry_token = "1".to_owned(), true),
            (nothing, |_, one| one.skips = vec![skip(4)], true),
            (nothing, |_, one| one.skips = vec![skip(5)], false),
            (nothing, timeout, false),
            (nothing, park, true),
            (park, timeout, true),
            (
                park,
                |_, one| one.parking_refusal = "closed".to_owned(),
                true,
            ),
            (park, |_, one| one.parked_up_to = Some(at(4)), false),
            (park, |_, one| one.parked_records = 1, false),
        ];
        let offset = Offset::new(4);
        let reason = String::new();
        let rejected = HaltReason::Rejected {
            offset,
            key: "k".into(),
            reason,
            not_parked: None,
        };
        let trimmed = HaltReason::Trimmed {
            stored: at(4).try_into().unwrap(),
        };
        for (index, (base, change, ends)) in cases.into_iter().enumerate() {
            let before = settings(&[base]);
            let after = settings(&[base, change]);
            assert_eq!(after.ends_halt(&before, &rejected), ends, "case {index}");
            assert!(!after.ends_halt(&before, &trimmed), "case {index}");
        }
    }
}
