//! Negotiates the push position with the application. This module performs no I/O.
//!
//! The application owns its position and stores it in the same transaction as the effects of the
//! records. The pusher guesses the position and is corrected if it is wrong. This module interprets
//! the responses.

use std::ops::Range;
use std::time::Duration;

use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{self as pb, StartFrom};
use pyramid_protocol::{Offset, Position, StreamId};

/// The maximum length of an error text from the application. The Writer keeps 1,000 bytes of a
/// report's message, and the advice at its end must fit too.
pub(crate) const REASON_BYTES_MAX: usize = 700;

/// Truncates an error text from the application, which is reported and logged repeatedly.
pub(crate) fn truncate_reason(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(REASON_BYTES_MAX));
    text.shrink_to_fit();
    text
}

/// A summary of a push that was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PushSummary {
    /// The position that the application last reported, or `None` in a first push.
    pub(crate) base: Option<Position>,
    /// The position that the application stores if it accepts the whole push.
    pub(crate) next: Position,
    /// The offsets of the records, in order. A position check has none. A shard has gaps before,
    /// between and after them.
    pub(crate) runs: Vec<Range<Offset>>,
    /// Whether the push has no records, but moves the application to `next`.
    pub(crate) is_move: bool,
}

impl PushSummary {
    /// Returns the number of records.
    pub(crate) fn records(&self) -> u64 {
        records_before(&self.runs, self.next.offset)
    }

    /// Returns the offset of the first record, or that of `next` if there is none.
    pub(crate) fn first(&self) -> Offset {
        self.runs.first().map_or(self.next.offset, |run| run.start)
    }

    /// Returns the offsets from the first record to the last one.
    pub(crate) fn span(&self) -> Range<Offset> {
        self.first()..self.runs.last().map_or(self.next.offset, |run| run.end)
    }

    /// Returns the summary without any record but the first.
    pub(crate) fn first_only(&self) -> Self {
        let first = self
            .runs
            .first()
            .map(|run| run.start..Offset::new(run.start.get() + 1));
        Self {
            runs: first.into_iter().collect(),
            ..*self
        }
    }

    /// Prefixes an error with the offsets of the pushed records.
    pub(crate) fn describe(&self, error: &str) -> String {
        let first = self.first();
        let last = self.span().end.get().saturating_sub(1);
        match self.records() {
            0 if self.is_move => format!("move to offset {first}: {error}"),
            0 => error.to_owned(),
            1 => format!("record at offset {last}: {error}"),
            _ => format!("records at offsets {first} to {last}: {error}"),
        }
    }
}

/// Returns the number of offsets in `runs` that precede `end`.
pub(crate) fn records_before(runs: &[Range<Offset>], end: Offset) -> u64 {
    runs.iter()
        .map(|run| run.end.min(end).get().saturating_sub(run.start.get()))
        .sum()
}

/// The action to take after a push response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PushAction {
    /// The application stored this position. Continue from there.
    Accepted(Position),
    /// The application accepted none of the records. Retry them after a backoff.
    AcceptedNothing,
    /// The application is at a different position than expected. Continue from there.
    Resume(Position),
    /// The application has lost its position. Start over with a first push.
    StartOver,
    /// Retry after this delay, or after the pusher's own backoff.
    Wait(Option<Duration>),
    /// The application rejected this record, which was not the first one. Push the records before
    /// it first, so that the halt does not hold them back.
    PushBefore(Offset),
    /// The application rejected the first record. Park it or halt the stream.
    Rejected { offset: Offset, reason: String },
}

impl PushAction {
    /// Returns the kind of response that has led to this action.
    pub(crate) fn outcome(&self) -> PushOutcome {
        match self {
            Self::Accepted(_) | Self::AcceptedNothing => PushOutcome::Accepted,
            Self::Resume(_) | Self::StartOver => PushOutcome::WrongOffset,
            Self::Wait(_) => PushOutcome::NotReady,
            Self::PushBefore(_) | Self::Rejected { .. } => PushOutcome::Rejected,
        }
    }
}

/// The outcome of a push that the application responded to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushOutcome {
    /// The application stored a position within the push.
    Accepted,
    /// The application is at a different position.
    WrongOffset,
    /// The application requested a retry.
    NotReady,
    /// A record cannot be processed.
    Rejected,
    /// The response violates the protocol.
    Invalid,
}

/// A response that violates the push protocol, which indicates a bug in the application.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolViolation {
    /// The response has no variant set.
    #[error(
        "the application sent an empty response; set one of sql_response, accepted, \
         wrong_offset, not_ready, rejected"
    )]
    Empty,
    /// `Accepted` has a missing or invalid position.
    #[error(
        "the application accepted the push without a position; set `next` to the position it \
         stored"
    )]
    MissingPosition,
    /// `Accepted` has a position outside the push.
    #[error(
        "the application accepted {accepted}, which is not between `base` and `next` = \
         {next}; return the position it stored"
    )]
    AcceptedOutside { accepted: Position, next: Position },
    /// `Accepted` has another position than the one to which the push moves the application.
    #[error(
        "the application did not move to `next` = {next}; it must store `next` even if the push \
         has no records"
    )]
    NotMoved { next: Position },
    /// `WrongOffset` has an invalid position.
    #[error(
        "the application's stored position has the invalid stream id {stream_id}; store all \
         three fields of `next`"
    )]
    InvalidPosition { stream_id: u64 },
    /// `WrongOffset` has the same position as the base of the push.
    #[error(
        "the application returned WrongOffset, but its stored position equals `base` = \
         {base}; compare stream_id, epoch and offset with the stored values"
    )]
    OffsetNotWrong { base: Position },
    /// `WrongOffset` has no position, although the push had no base.
    #[error(
        "the application has no position and did not store `next` = {next}; it must store \
         `next` when `base` is unset"
    )]
    FirstNotStored { next: Position },
    /// `Rejected` refers to a record outside the push.
    #[error(
        "the application rejected offset {offset}, which was not pushed; return the offset of \
         the record that cannot be processed"
    )]
    RejectedOutside { offset: Offset },
    /// `Accepted` is the response to a base that no application has stored.
    #[error(
        "the application accepted a push although it has not stored its `base`; compare `base` \
         with the position under `cursor`, or use the guarantee AtLeastOnce if it has no database"
    )]
    ProbeAccepted,
}

/// Interprets the response to a push.
/// Fails if the response violates the push protocol.
pub(crate) fn next_step(
    pushed: &PushSummary,
    result: Option<PushResult>,
) -> Result<PushAction, ProtocolViolation> {
    match result.ok_or(ProtocolViolation::Empty)? {
        PushResult::Accepted(pb::Accepted { next }) => handle_accepted(pushed, next),
        PushResult::WrongOffset(pb::WrongOffset { stored }) => handle_wrong_offset(pushed, stored),
        // The client has replaced this variant with the result that it stands for.
        PushResult::SqlResponse(_) => Err(ProtocolViolation::Empty),
        PushResult::NotReady(pb::NotReady { retry_after_ms: 0 }) => Ok(PushAction::Wait(None)),
        PushResult::NotReady(pb::NotReady { retry_after_ms }) => Ok(PushAction::Wait(Some(
            Duration::from_millis(retry_after_ms.into()),
        ))),
        PushResult::Rejected(pb::Rejected { offset, reason }) => {
            let offset = Offset::new(offset);
            if !pushed.runs.iter().any(|run| run.contains(&offset)) {
                Err(ProtocolViolation::RejectedOutside { offset })
            } else if offset == pushed.first() {
                Ok(PushAction::Rejected {
                    offset,
                    reason: truncate_reason(reason),
                })
            } else {
                Ok(PushAction::PushBefore(offset))
            }
        }
    }
}

fn handle_accepted(
    pushed: &PushSummary,
    accepted: Option<pb::Position>,
) -> Result<PushAction, ProtocolViolation> {
    let accepted = accepted.ok_or(ProtocolViolation::MissingPosition)?;
    let accepted =
        Position::try_from(accepted).map_err(|_invalid| ProtocolViolation::MissingPosition)?;
    if pushed.is_move {
        let moved = (accepted == pushed.next).then_some(PushAction::Accepted(accepted));
        return moved.ok_or(ProtocolViolation::NotMoved { next: pushed.next });
    }
    if pushed.base == Some(accepted) && pushed.records() > 0 {
        return Ok(PushAction::AcceptedNothing);
    }
    // A new epoch is introduced through `next`, so every position after the base has its epoch.
    let PushSummary { base, next, .. } = *pushed;
    let in_range = match base {
        Some(base) => {
            base.offset <= accepted.offset
                && accepted.offset <= next.offset
                && (accepted.stream_id, accepted.epoch) == (next.stream_id, next.epoch)
        }
        None => accepted == next,
    };
    if in_range || base == Some(accepted) {
        Ok(PushAction::Accepted(accepted))
    } else {
        Err(ProtocolViolation::AcceptedOutside { accepted, next })
    }
}

fn handle_wrong_offset(
    pushed: &PushSummary,
    stored: Option<pb::Position>,
) -> Result<PushAction, ProtocolViolation> {
    match (stored, pushed.base) {
        (None, Some(_)) => Ok(PushAction::StartOver),
        (None, None) => Err(ProtocolViolation::FirstNotStored { next: pushed.next }),
        (Some(stored), base) => {
            let stored = Position::try_from(stored).map_err(|invalid| {
                ProtocolViolation::InvalidPosition {
                    stream_id: invalid.stream_id,
                }
            })?;
            match base {
                Some(base) if base == stored => Err(ProtocolViolation::OffsetNotWrong { base }),
                Some(_) | None => Ok(PushAction::Resume(stored)),
            }
        }
    }
}

/// Returns whether an application that is at `actual` instead of `base` has only advanced, as after
/// a lost response or the push of another pusher. The next read refuses a higher epoch if it is from
/// another history.
pub(crate) fn has_advanced(base: Position, actual: Position) -> bool {
    actual.stream_id == base.stream_id && actual.epoch >= base.epoch && actual.offset >= base.offset
}

/// Returns the start position for an application that has no stored position.
pub(crate) fn first_position(start_from: StartFrom, stream: StreamView) -> Position {
    let offset = match start_from {
        StartFrom::Unspecified | StartFrom::Earliest => stream.first_offset,
        StartFrom::Latest => stream.next_offset,
    };
    Position {
        stream_id: stream.stream_id,
        epoch: stream.epoch,
        offset,
    }
}

/// The leader's view of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamView {
    /// The id of the stream that currently has the name.
    pub(crate) stream_id: StreamId,
    /// The current epoch.
    pub(crate) epoch: u64,
    /// The offset of the oldest retained record.
    pub(crate) first_offset: Offset,
    /// The offset of the next record.
    pub(crate) next_offset: Offset,
    /// The end of the archived records, or `None` until the stream and its epoch are archived.
    pub(crate) archived_offset: Option<Offset>,
}

impl StreamView {
    /// Returns whether a read can start at `position`, in the current epoch.
    pub(crate) fn contains(&self, position: Position) -> bool {
        (position.stream_id, position.epoch) == (self.stream_id, self.epoch)
            && (self.first_offset..=self.next_offset).contains(&position.offset)
    }
}

impl TryFrom<&pb::StreamInfo> for StreamView {
    type Error = pyramid_protocol::offset::InvalidStreamId;

    fn try_from(info: &pb::StreamInfo) -> Result<Self, Self::Error> {
        let pb::StreamInfo {
            stream_id,
            epoch,
            first_offset,
            next_offset,
            ..
        } = *info;
        let position = Position::try_from(pb::Position {
            stream_id,
            epoch,
            offset: next_offset,
        })?;
        Ok(Self {
            stream_id: position.stream_id,
            epoch,
            first_offset: Offset::new(first_offset),
            next_offset: position.offset,
            archived_offset: info.archived_offset.map(Offset::new),
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use pyramid_protocol::pb::v1::{Accepted, NotReady, Rejected, WrongOffset};

    use super::*;

    pub(crate) fn position_at(offset: u64) -> Position {
        position_in_epoch(1, offset)
    }

    pub(crate) fn position_in_epoch(epoch: u64, offset: u64) -> Position {
        Position {
            stream_id: StreamId::new(7).unwrap(),
            epoch,
            offset: Offset::new(offset),
        }
    }

    pub(crate) fn position_in_stream(stream_id: u64, offset: u64) -> Position {
        Position {
            stream_id: StreamId::new(stream_id).unwrap(),
            ..position_at(offset)
        }
    }

    /// Returns a push from offset 10 to `next`, with the records between each pair of offsets.
    fn push_of(runs: &[(u64, u64)], next: u64) -> PushSummary {
        let runs = runs
            .iter()
            .map(|(start, end)| Offset::new(*start)..Offset::new(*end))
            .collect();
        PushSummary {
            base: Some(position_at(10)),
            next: position_at(next),
            runs,
            is_move: false,
        }
    }

    fn push() -> PushSummary {
        push_of(&[(10, 14)], 14)
    }

    fn position_check() -> PushSummary {
        push_of(&[], 10)
    }

    fn first_push() -> PushSummary {
        PushSummary {
            base: None,
            ..position_check()
        }
    }

    fn accepted_response(next: Position) -> Option<PushResult> {
        Some(PushResult::Accepted(Accepted {
            next: Some(next.into()),
        }))
    }

    fn wrong_position(stored: Option<Position>) -> Option<PushResult> {
        Some(PushResult::WrongOffset(WrongOffset {
            stored: stored.map(pb::Position::from),
        }))
    }

    fn rejected_response(offset: u64) -> Option<PushResult> {
        Some(PushResult::Rejected(Rejected {
            offset,
            reason: "poison".to_owned(),
        }))
    }

    fn accepted_outside_error(
        pushed: &PushSummary,
        accepted: Position,
    ) -> Result<PushAction, ProtocolViolation> {
        Err(ProtocolViolation::AcceptedOutside {
            accepted,
            next: pushed.next,
        })
    }

    #[test]
    fn accepted_position_must_be_within_the_push() {
        let push = push();
        for offset in 11..=14 {
            assert_eq!(
                next_step(&push, accepted_response(position_at(offset))),
                Ok(PushAction::Accepted(position_at(offset)))
            );
        }
        assert_eq!(
            next_step(&push, accepted_response(position_at(10))),
            Ok(PushAction::AcceptedNothing)
        );
        for wrong in [
            position_at(9),
            position_at(15),
            position_in_epoch(2, 12),
            position_in_epoch(0, 12),
            position_in_stream(8, 12),
        ] {
            assert_eq!(
                next_step(&push, accepted_response(wrong)),
                accepted_outside_error(&push, wrong),
                "{wrong}"
            );
        }
    }

    #[test]
    fn accepted_position_must_be_in_the_new_epoch() {
        let push = PushSummary {
            next: position_in_epoch(2, 14),
            ..push()
        };
        for offset in 10..=14 {
            let next = position_in_epoch(2, offset);
            assert_eq!(
                next_step(&push, accepted_response(next)),
                Ok(PushAction::Accepted(next))
            );
        }
        // A position in the old epoch would attribute the records to the wrong history.
        assert_eq!(
            next_step(&push, accepted_response(position_at(12))),
            accepted_outside_error(&push, position_at(12))
        );
        assert_eq!(
            next_step(&push, accepted_response(position_at(10))),
            Ok(PushAction::AcceptedNothing)
        );
    }

    #[test]
    fn position_check_must_return_the_same_offset() {
        assert_eq!(
            next_step(&position_check(), accepted_response(position_at(10))),
            Ok(PushAction::Accepted(position_at(10)))
        );
        let raised = PushSummary {
            next: position_in_epoch(2, 10),
            ..position_check()
        };
        for key in [position_at(10), position_in_epoch(2, 10)] {
            assert_eq!(
                next_step(&raised, accepted_response(key)),
                Ok(PushAction::Accepted(key))
            );
        }
        for wrong in [position_at(9), position_at(11), position_in_epoch(2, 10)] {
            assert_eq!(
                next_step(&position_check(), accepted_response(wrong)),
                accepted_outside_error(&position_check(), wrong)
            );
        }
    }

    #[test]
    fn first_push_is_accepted_exactly() {
        assert_eq!(
            next_step(&first_push(), accepted_response(position_at(10))),
            Ok(PushAction::Accepted(position_at(10)))
        );
        for wrong in [
            position_at(9),
            position_at(11),
            position_in_epoch(2, 10),
            position_in_stream(8, 10),
        ] {
            assert_eq!(
                next_step(&first_push(), accepted_response(wrong)),
                accepted_outside_error(&first_push(), wrong)
            );
        }
    }

    #[test]
    fn wrong_offset_resumes_at_the_stored_position() {
        for stored in [
            position_at(0),
            position_at(9),
            position_at(11),
            position_at(99),
            position_in_epoch(2, 10),
            position_in_stream(8, 10),
        ] {
            assert_eq!(
                next_step(&push(), wrong_position(Some(stored))),
                Ok(PushAction::Resume(stored))
            );
            assert_eq!(
                next_step(&position_check(), wrong_position(Some(stored))),
                Ok(PushAction::Resume(stored))
            );
        }
        assert_eq!(
            next_step(&first_push(), wrong_position(Some(position_at(10)))),
            Ok(PushAction::Resume(position_at(10)))
        );
    }

    #[test]
    fn wrong_offset_equal_to_base_is_a_violation() {
        let violation = Err(ProtocolViolation::OffsetNotWrong {
            base: position_at(10),
        });
        assert_eq!(
            next_step(&push(), wrong_position(Some(position_at(10)))),
            violation
        );
        assert_eq!(
            next_step(&position_check(), wrong_position(Some(position_at(10)))),
            violation
        );
    }

    #[test]
    fn lost_database_starts_over() {
        assert_eq!(
            next_step(&push(), wrong_position(None)),
            Ok(PushAction::StartOver)
        );
        assert_eq!(
            next_step(&position_check(), wrong_position(None)),
            Ok(PushAction::StartOver)
        );
    }

    #[test]
    fn unstored_first_position_is_a_violation() {
        let violation = Err(ProtocolViolation::FirstNotStored {
            next: position_at(10),
        });
        assert_eq!(next_step(&first_push(), wrong_position(None)), violation);
    }

    #[test]
    fn not_ready_causes_a_wait() {
        let not_ready = |retry_after_ms| Some(PushResult::NotReady(NotReady { retry_after_ms }));
        for pushed in [push(), position_check(), first_push()] {
            assert_eq!(next_step(&pushed, not_ready(0)), Ok(PushAction::Wait(None)));
            let wait = Some(Duration::from_millis(1));
            assert_eq!(next_step(&pushed, not_ready(1)), Ok(PushAction::Wait(wait)));
        }
    }

    #[test]
    fn only_a_pushed_record_can_be_rejected() {
        let step = PushAction::Rejected {
            offset: Offset::new(10),
            reason: "poison".to_owned(),
        };
        assert_eq!(next_step(&push(), rejected_response(10)), Ok(step));
        // The records before it are not accepted yet.
        for offset in 11..14 {
            let step = PushAction::PushBefore(Offset::new(offset));
            assert_eq!(next_step(&push(), rejected_response(offset)), Ok(step));
        }
        for (pushed, offset) in [
            (push(), 9),
            (push(), 14),
            (position_check(), 9),
            (position_check(), 10),
            (first_push(), 10),
        ] {
            let violation = Err(ProtocolViolation::RejectedOutside {
                offset: Offset::new(offset),
            });
            assert_eq!(
                next_step(&pushed, rejected_response(offset)),
                violation,
                "{pushed:?}"
            );
        }
    }

    #[test]
    fn gaps_of_a_push_are_not_its_records() {
        let pushed = push_of(&[(12, 14), (17, 18)], 20);
        assert_eq!(pushed.describe("slow"), "records at offsets 12 to 17: slow");
        assert_eq!(
            push_of(&[(12, 13)], 20).describe("slow"),
            "record at offset 12: slow"
        );
        let before = [12, 13, 17, 18, 20].map(|end| records_before(&pushed.runs, Offset::new(end)));
        assert_eq!(before, [0, 1, 2, 3, 3]);
        for offset in 10..=20 {
            let at = Offset::new(offset);
            let expected = match offset {
                12 => Ok(PushAction::Rejected {
                    offset: at,
                    reason: "poison".to_owned(),
                }),
                13 | 17 => Ok(PushAction::PushBefore(at)),
                _ => Err(ProtocolViolation::RejectedOutside { offset: at }),
            };
            assert_eq!(next_step(&pushed, rejected_response(offset)), expected);
        }
    }

    #[test]
    fn long_reason_is_truncated_at_a_char_boundary() {
        for (reason, kept) in [
            ("é".repeat(350), 700),
            (format!("x{}", "é".repeat(350)), 699),
        ] {
            let result = PushResult::Rejected(Rejected {
                offset: 10,
                reason: reason.clone(),
            });
            let pushed = push_of(&[(10, 11)], 11);
            let step = PushAction::Rejected {
                offset: Offset::new(10),
                reason: reason[..kept].to_owned(),
            };
            assert_eq!(next_step(&pushed, Some(result)), Ok(step));
        }
    }

    #[test]
    fn invalid_positions_and_empty_responses_are_violations() {
        let none = Some(pb::Position {
            stream_id: 0,
            epoch: 1,
            offset: 12,
        });
        let accepted = |next| Some(PushResult::Accepted(Accepted { next }));
        assert_eq!(
            next_step(&push(), accepted(None)),
            Err(ProtocolViolation::MissingPosition)
        );
        assert_eq!(
            next_step(&push(), accepted(none)),
            Err(ProtocolViolation::MissingPosition)
        );
        let stored = Some(PushResult::WrongOffset(WrongOffset { stored: none }));
        assert_eq!(
            next_step(&push(), stored),
            Err(ProtocolViolation::InvalidPosition { stream_id: 0 })
        );
        assert_eq!(next_step(&push(), None), Err(ProtocolViolation::Empty));
    }

    pub(crate) fn stream() -> StreamView {
        StreamView {
            archived_offset: None,
            stream_id: StreamId::new(7).unwrap(),
            epoch: 2,
            first_offset: Offset::new(5),
            next_offset: Offset::new(20),
        }
    }

    #[test]
    fn first_position_follows_start_from() {
        assert_eq!(
            first_position(StartFrom::Earliest, stream()),
            position_in_epoch(2, 5)
        );
        assert_eq!(
            first_position(StartFrom::Unspecified, stream()),
            position_in_epoch(2, 5)
        );
        assert_eq!(
            first_position(StartFrom::Latest, stream()),
            position_in_epoch(2, 20)
        );
    }

    #[test]
    fn error_names_the_records_that_were_pushed() {
        assert_eq!(push().describe("slow"), "records at offsets 10 to 13: slow");
        let single = push_of(&[(10, 11)], 11);
        assert_eq!(single.describe("slow"), "record at offset 10: slow");
        assert_eq!(position_check().describe("slow"), "slow");
    }

    #[test]
    fn move_is_accepted_exactly() {
        for next in [
            position_at(11),
            position_at(3),
            position_in_epoch(2, 10),
            position_in_stream(8, 0),
        ] {
            let pushed = PushSummary {
                next,
                is_move: true,
                ..position_check()
            };
            assert_eq!(
                next_step(&pushed, accepted_response(next)),
                Ok(PushAction::Accepted(next))
            );
            let unmoved = next_step(&pushed, accepted_response(position_at(10)));
            assert_eq!(unmoved, Err(ProtocolViolation::NotMoved { next }));
        }
    }

    #[test]
    fn stream_contains_its_first_and_next_offset() {
        for (offset, contains) in [(4, false), (5, true), (20, true), (21, false)] {
            assert_eq!(
                stream().contains(position_in_epoch(2, offset)),
                contains,
                "{offset}"
            );
        }
        let replaced = Position {
            epoch: 2,
            ..position_in_stream(8, 10)
        };
        for other in [position_in_epoch(1, 10), position_in_epoch(3, 10), replaced] {
            assert!(!stream().contains(other), "{other}");
        }
    }
}
