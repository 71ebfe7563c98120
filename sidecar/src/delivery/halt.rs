//! Decides when a stream must halt until a user intervenes. This module performs no I/O.

use bytes::Bytes;
use pyramid_protocol::origin::Origin;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{PushState, Reason, Refusal};
use pyramid_protocol::{Offset, Position, StreamId};

use super::parking::NotParked;
use super::resolver::ShardFault;
use crate::application::negotiation::StreamView;
use crate::application::{HandlerProperties, OtherPosition};

/// A halt, with what the pusher has found out since.
#[derive(Debug)]
pub(crate) struct Halt {
    pub(crate) reason: HaltReason,
    pub(crate) context: HaltContext,
    /// The error of a request that has failed during the halt.
    pub(crate) later_error: Option<String>,
    /// Whether the halt must be compared with the leader's view and the recorded moves.
    pub(crate) needs_review: bool,
}

impl Halt {
    pub(crate) fn new(reason: HaltReason) -> Self {
        Self {
            reason,
            context: HaltContext::default(),
            later_error: None,
            needs_review: true,
        }
    }

    /// Returns a halt whose cause need not be checked again.
    pub(crate) fn reviewed(reason: HaltReason) -> Self {
        Self {
            needs_review: false,
            ..Self::new(reason)
        }
    }
}

/// The reason why a stream is halted until a user intervenes. A halt ends with one of the commands
/// in its message, or when the application's stored position changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HaltReason {
    /// The name now belongs to a different stream, as confirmed by the leader.
    StreamRecreated {
        stored: Position,
        /// The id of the stream that now has the name.
        now: StreamId,
    },
    /// The Writer was recovered with data loss, and the application is past the surviving records.
    EpochChanged {
        stored: Position,
        /// The offset up to which the stored epoch is still valid. It is unknown if that epoch is
        /// from another history.
        safe: Option<Offset>,
    },
    /// The Writer was recovered with data loss, and another shard is past the surviving records.
    OtherShardPastLoss {
        /// The position of that shard.
        past: Position,
        safe: Option<Offset>,
    },
    /// The handler or its positions do not fit the subscription's shards.
    Shards(ShardFault),
    /// The application has no position, but has applied the same records under another name.
    AmbiguousStart(OtherPosition),
    /// The handler runs the statements of one push on different connections.
    MixedConnections,
    /// The next record that the application needs has been trimmed.
    Trimmed { stored: Position },
    /// The Writer knows that the next record is lost, and has failed to read it.
    RecordsLost {
        stored: Position,
        /// The offset after the lost records.
        end: Offset,
    },
    /// The stored offset is past the end of the stream, as confirmed by the leader.
    AheadOfStream {
        stored: Position,
        /// The end of the stream.
        next: Offset,
    },
    /// The application cannot process the next record. It has accepted all earlier ones.
    Rejected {
        /// The offset of the rejected record.
        offset: Offset,
        /// Its key, which is empty if it has none or is no longer buffered.
        key: Bytes,
        /// The reason that the application gave.
        reason: String,
        /// The reason why the record was not parked, if parking is configured.
        not_parked: Option<NotParked>,
    },
}

impl HaltReason {
    /// Returns whether a recovery has lost the trim or the deletion that caused this halt.
    pub(crate) fn is_undone(&self, stream: StreamView) -> bool {
        let (Self::Trimmed { stored } | Self::StreamRecreated { stored, .. }) = self else {
            return false;
        };
        stored.stream_id == stream.stream_id && stored.offset >= stream.first_offset
    }

    /// Returns the state to report for this halt.
    pub(crate) fn state(&self) -> PushState {
        match self {
            Self::StreamRecreated { .. } => PushState::HaltedStreamRecreated,
            Self::EpochChanged { .. }
            | Self::OtherShardPastLoss { .. }
            | Self::Shards(ShardFault::PositionsLost) => PushState::HaltedEpochChanged,
            Self::Shards(_) => PushState::HaltedShardMismatch,
            Self::AmbiguousStart(_) => PushState::HaltedAmbiguousStart,
            Self::MixedConnections => PushState::HaltedMixedConnections,
            Self::Trimmed { .. } => PushState::HaltedTrimmed,
            Self::RecordsLost { .. } => PushState::HaltedRecordsLost,
            Self::AheadOfStream { .. } => PushState::HaltedAheadOfStream,
            Self::Rejected { .. } => PushState::HaltedRejected,
        }
    }
}

/// The facts from which the message of a halt derives its advice.
#[derive(Clone, Debug, Default)]
pub(crate) struct HaltContext {
    /// The leader's latest view, from which the target of a move is suggested.
    pub(crate) stream: Option<StreamView>,
    /// The imports into that stream.
    pub(crate) origins: Vec<Origin>,
    /// The reason why the move that an administrator has recorded was not made.
    pub(crate) failed_move: Option<String>,
    /// The shards that the suggested move covers, if the stream has shards and they are known.
    pub(crate) shards: Option<HaltedShards>,
    pub(crate) handler: HandlerProperties,
}

/// The shards of a stream that lack their position for the same reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HaltedShards {
    pub(super) indexes: Vec<usize>,
    /// The lowest of their positions, and the highest offset.
    pub(super) from: Position,
    pub(super) through: Offset,
}

impl HaltedShards {
    /// Finds the shards that share `halt`, given the position of each index.
    pub(crate) fn find(
        halt: &HaltReason,
        stream: StreamView,
        positions: &[Position],
    ) -> Option<Self> {
        let after = |offset: Offset| offset.get().saturating_add(1)..u64::MAX;
        let (stored, offsets) = match *halt {
            HaltReason::StreamRecreated { stored, .. } => (stored, 0..u64::MAX),
            HaltReason::EpochChanged { stored, safe }
            | HaltReason::OtherShardPastLoss { past: stored, safe } => {
                (stored, safe.map_or(0..u64::MAX, after))
            }
            HaltReason::Trimmed { stored } => (stored, 0..stream.first_offset.get()),
            HaltReason::RecordsLost { stored, end } => (stored, stored.offset.get()..end.get()),
            HaltReason::AheadOfStream { stored, next } => (stored, after(next)),
            HaltReason::Rejected { .. }
            | HaltReason::Shards(_)
            | HaltReason::AmbiguousStart(_)
            | HaltReason::MixedConnections => return None,
        };
        let mut found = Self {
            indexes: Vec::new(),
            from: stored,
            through: stored.offset,
        };
        for (index, at) in positions.iter().enumerate() {
            if (at.stream_id, at.epoch) == (stored.stream_id, stored.epoch)
                && offsets.contains(&at.offset.get())
            {
                found.indexes.push(index);
                found.from.offset = found.from.offset.min(at.offset);
                found.through = found.through.max(at.offset);
            }
        }
        (!found.indexes.is_empty()).then_some(found)
    }
}

/// The action to take after a read at the application's position was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RefusalAction {
    /// Halt the stream.
    Halt(HaltReason),
    /// The refusal may come from a stale replica. Query the leader and use
    /// [`check_against_leader`].
    QueryLeader,
    /// Retry the read after a backoff.
    Retry,
}

/// Decides how to handle a read that was refused at `stored`.
pub(crate) fn classify_refused_read(stored: Position, refusal: &Refusal) -> RefusalAction {
    match refusal.reason() {
        Reason::Trimmed => RefusalAction::Halt(HaltReason::Trimmed { stored }),
        Reason::EpochChanged | Reason::EpochUnknown => {
            let safe = match refusal.detail {
                Some(Detail::SafeOffset(safe)) => Some(Offset::new(safe)),
                _ => None,
            };
            RefusalAction::Halt(HaltReason::EpochChanged { stored, safe })
        }
        // Without the offset, the Writer has not confirmed a loss, and may still repair it.
        Reason::Damaged => match refusal.detail {
            Some(Detail::NextOffset(end)) => RefusalAction::Halt(HaltReason::RecordsLost {
                stored,
                end: Offset::new(end),
            }),
            _ => RefusalAction::Retry,
        },
        Reason::AheadOfStream | Reason::StreamRecreated => RefusalAction::QueryLeader,
        Reason::Unspecified
        | Reason::Invalid
        | Reason::NotFound
        | Reason::Closed
        | Reason::WrongOffset
        | Reason::ProducerFenced
        | Reason::OutOfOrder
        | Reason::UnknownProducer
        | Reason::WriterRecovered
        | Reason::KeyChanged
        | Reason::WrongCursor
        | Reason::TooManyCursors
        | Reason::CursorsLost
        | Reason::TooManyProducers
        | Reason::SessionBroken
        | Reason::ResourceExhausted
        | Reason::WalFull
        | Reason::NotLeader
        | Reason::Unavailable
        | Reason::AlreadyExists
        | Reason::Dropped
        | Reason::WrongCluster
        | Reason::StaleTerm
        | Reason::Internal
        | Reason::Unimplemented
        | Reason::Denied => RefusalAction::Retry,
    }
}

/// Checks a stored position against the leader's view, and returns the resulting halt, if any.
pub(crate) fn check_against_leader(stored: Position, stream: StreamView) -> Option<HaltReason> {
    if stored.stream_id != stream.stream_id {
        return Some(HaltReason::StreamRecreated {
            stored,
            now: stream.stream_id,
        });
    }
    // Only a read can judge a position of another epoch.
    let next = stream.next_offset;
    (stored.epoch == stream.epoch && stored.offset > next)
        .then_some(HaltReason::AheadOfStream { stored, next })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::negotiation::tests::{
        position_at, position_in_epoch, position_in_stream, stream,
    };

    #[test]
    fn trimmed_or_lost_position_halts_immediately() {
        let refusal = |reason, detail| Refusal {
            detail,
            ..Refusal::new(reason, "test")
        };
        assert_eq!(
            classify_refused_read(position_at(4), &refusal(Reason::Trimmed, None)),
            RefusalAction::Halt(HaltReason::Trimmed {
                stored: position_at(4)
            })
        );
        for (reason, detail, safe) in [
            (
                Reason::EpochChanged,
                Some(Detail::SafeOffset(3)),
                Some(Offset::new(3)),
            ),
            (Reason::EpochUnknown, None, None),
        ] {
            assert_eq!(
                classify_refused_read(position_at(4), &refusal(reason, detail)),
                RefusalAction::Halt(HaltReason::EpochChanged {
                    stored: position_at(4),
                    safe
                })
            );
        }
    }

    #[test]
    fn possibly_stale_refusals_are_checked_with_the_leader() {
        for reason in [Reason::AheadOfStream, Reason::StreamRecreated] {
            assert_eq!(
                classify_refused_read(position_at(4), &Refusal::new(reason, "test")),
                RefusalAction::QueryLeader
            );
        }
        for reason in [
            Reason::NotFound,
            Reason::Unavailable,
            Reason::Internal,
            Reason::Damaged,
        ] {
            assert_eq!(
                classify_refused_read(position_at(4), &Refusal::new(reason, "test")),
                RefusalAction::Retry
            );
        }
    }

    #[test]
    fn leader_confirms_recreated_and_ahead_halts() {
        let replaced = position_in_stream(8, 10);
        for (stored, halt) in [
            (position_in_epoch(2, 20), None),
            (
                position_in_epoch(2, 21),
                Some(HaltReason::AheadOfStream {
                    stored: position_in_epoch(2, 21),
                    next: Offset::new(20),
                }),
            ),
            // The next read judges a position of another epoch.
            (position_in_epoch(1, 20), None),
            (position_in_epoch(1, 21), None),
            (position_in_epoch(3, 21), None),
            (
                replaced,
                Some(HaltReason::StreamRecreated {
                    stored: replaced,
                    now: stream().stream_id,
                }),
            ),
        ] {
            assert_eq!(check_against_leader(stored, stream()), halt, "{stored}");
        }
    }

    #[test]
    fn each_halt_has_a_state() {
        let halts = [
            (
                HaltReason::StreamRecreated {
                    stored: position_at(4),
                    now: StreamId::new(8).unwrap(),
                },
                PushState::HaltedStreamRecreated,
            ),
            (
                HaltReason::EpochChanged {
                    stored: position_at(4),
                    safe: Some(Offset::new(3)),
                },
                PushState::HaltedEpochChanged,
            ),
            (
                HaltReason::Trimmed {
                    stored: position_at(4),
                },
                PushState::HaltedTrimmed,
            ),
            (
                HaltReason::AheadOfStream {
                    stored: position_at(4),
                    next: Offset::new(3),
                },
                PushState::HaltedAheadOfStream,
            ),
            (
                HaltReason::Rejected {
                    offset: Offset::new(4),
                    key: Bytes::new(),
                    reason: "poison".to_owned(),
                    not_parked: None,
                },
                PushState::HaltedRejected,
            ),
        ];
        for (halt, state) in halts {
            assert_eq!(halt.state(), state);
        }
    }
}
