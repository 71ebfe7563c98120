//! Decides which move ends a halt, and where it leads. This module performs no I/O.
//!
//! A move is an administrator's decision about the data that a database has at that time. A backup that
//! is restored later has the same position, but lacks the repair. So a delivery makes only the moves that
//! it has seen arrive for the first time, and only until its application has left their range.

use std::collections::VecDeque;

use pyramid_protocol::limits::SKIPS_MAX;
use pyramid_protocol::origin::{Origin, translate};
use pyramid_protocol::{Offset, Position};

use super::skips::{Move, Skips};
use crate::application::negotiation::StreamView;

/// Why a move that is stored in the subscription is not made.
pub(super) const OUTDATED_MOVE: &str = "it is older than this halt, and a move applies only once; if it is still right, repeat the command";

const MOVE_REPEATS_COPY: &str =
    "it would deliver the copied records that the application has already applied";

/// The moves that one delivery may still make.
#[derive(Debug, Default)]
pub(super) struct PendingMoves {
    pending: Vec<Move>,
    /// The last moves that have left the subscription. A sync from Git may add them again.
    removed: VecDeque<Move>,
}

impl PendingMoves {
    /// Follows a change of the subscription. Returns whether it has added a move.
    pub(super) fn update(&mut self, before: &Skips, latest: &Skips) -> bool {
        self.pending.retain(|it| latest.moves().contains(it));
        let kept = self.pending.len();
        for listed in latest.moves() {
            if !before.moves().contains(listed) && !self.removed.contains(listed) {
                self.pending.push(listed.clone());
            }
        }
        for listed in before.moves() {
            if !latest.moves().contains(listed) && !self.removed.contains(listed) {
                if self.removed.len() == SKIPS_MAX {
                    self.removed.pop_front();
                }
                self.removed.push_back(listed.clone());
            }
        }
        self.pending.len() > kept
    }

    /// Drops all moves, which still count as seen.
    pub(super) fn clear(&mut self) {
        self.pending.clear();
    }

    /// Drops the moves that do not concern an application at `position`.
    pub(super) fn keep_at(&mut self, position: Position) {
        self.pending.retain(|it| it.contains(position));
    }

    /// Drops the moves from a position that the application has just left.
    pub(super) fn finish(&mut self, from: Position) {
        self.pending.retain(|it| !it.contains(from));
    }

    pub(super) fn as_slice(&self) -> &[Move] {
        &self.pending
    }
}

/// Returns the move for an application that is halted at `stored`.
pub(super) fn find(moves: &[Move], stored: Position) -> Option<&Move> {
    let applicable = moves
        .iter()
        .filter(|it| it.contains(stored) && it.to != stored);
    // If the target of a move lies within its own range, a second move may start there. The one that
    // starts last applies.
    applicable.max_by_key(|it| it.at.offset)
}

/// Returns where a move takes an application that is at `stored`. In a copy of its stream, each shard
/// continues after the records that it has applied itself.
pub(super) fn target(
    requested: &Move,
    stored: Position,
    stream: StreamView,
    origins: &[Origin],
) -> Result<Position, &'static str> {
    let in_copy = |at: Position| {
        let translation = translate(origins, at.stream_id.get(), at.epoch, at.offset.get());
        translation.map(|it| Offset::new(it.offset))
    };
    let to = requested.to;
    match in_copy(requested.at).zip(in_copy(stored)) {
        Some((lowest, own)) if lowest <= to.offset => Ok(Position {
            offset: own.max(to.offset),
            ..to
        }),
        // The halt has advised this move before the import.
        Some(_) if to.offset == stream.first_offset => Err(MOVE_REPEATS_COPY),
        Some(_) | None => Ok(to),
    }
}

/// Returns where an application continues whose position in a source was renamed to the name of the copy.
/// That rename is the administrator's decision, so an exact translation needs no move as well.
pub(super) fn target_after_rename(
    stored: Position,
    name: &str,
    stream: StreamView,
    origins: &[Origin],
) -> Option<Position> {
    let source_id = stored.stream_id.get();
    let origin = origins.iter().find(|it| it.source_id == source_id)?;
    let translation = translate(origins, source_id, stored.epoch, stored.offset.get())?;
    let to = Position {
        stream_id: stream.stream_id,
        epoch: stream.epoch,
        offset: Offset::new(translation.offset),
    };
    (origin.source != name && translation.uncopied.is_none() && stream.contains(to)).then_some(to)
}

#[cfg(test)]
pub(super) mod tests {
    use pyramid_protocol::pb::v1 as pb;

    use super::*;
    use crate::application::negotiation::tests::{position_in_epoch, position_in_stream, stream};

    /// Stream 7 has the offsets 100 to 120 of stream 6, which is called `source`.
    pub(in crate::delivery) fn origins() -> Vec<Origin> {
        vec![Origin {
            source: "source".to_owned(),
            source_id: 6,
            source_epoch: Some(1),
            first_offset: 100,
            next_offset: 120,
            copy_id: 7,
            copy_next_offset: Some(20),
        }]
    }

    #[test]
    fn move_that_is_added_again_is_not_new() {
        let with_move = |reason: &str| {
            Skips::from_assignment(&[pb::Skip {
                at: Some(position_in_epoch(1, 4).into()),
                resume_at: Some(position_in_epoch(1, 9).into()),
                reason: reason.to_owned(),
                ..pb::Skip::default()
            }])
        };
        let none = Skips::default();
        let mut moves = PendingMoves::default();
        assert!(moves.update(&none, &with_move("first")));
        assert!(!moves.update(&with_move("first"), &none));
        moves.clear();
        assert!(!moves.update(&none, &with_move("first")));
        assert!(moves.as_slice().is_empty());
        assert!(moves.update(&with_move("first"), &with_move("second")));
    }

    #[test]
    fn move_into_a_copy_never_repeats_a_shards_records() {
        for (to, stored, expected) in [
            (10, 110, Ok(10)),
            (10, 114, Ok(14)),
            (12, 111, Ok(12)),
            (10, 130, Ok(20)),
            // The administrator has undone records.
            (8, 114, Ok(8)),
            (5, 114, Err(MOVE_REPEATS_COPY)),
        ] {
            let requested = Move {
                at: position_in_stream(6, 110),
                end: Offset::new(131),
                to: position_in_epoch(2, to),
                reason: String::new(),
            };
            let found = target(
                &requested,
                position_in_stream(6, stored),
                stream(),
                &origins(),
            );
            assert_eq!(
                found,
                expected.map(|it| position_in_epoch(2, it)),
                "{to} {stored}"
            );
        }
    }

    #[test]
    fn rename_continues_only_at_an_exact_translation() {
        for (name, stored, expected) in [
            ("copy", 120, Some(20)),
            ("copy", 105, Some(5)),
            ("copy", 104, None),
            ("copy", 121, None),
            ("source", 120, None),
        ] {
            let stored = position_in_stream(6, stored);
            let found = target_after_rename(stored, name, stream(), &origins());
            assert_eq!(
                found,
                expected.map(|it| position_in_epoch(2, it)),
                "{stored}"
            );
        }
    }
}
