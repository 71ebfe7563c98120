//! [`Skips`]: the records that an administrator has skipped, and the moves that end halts. This
//! module performs no I/O.

use std::ops::Range;

use bytes::Bytes;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Offset, Position};

/// The skips of one stream. A skip applies only if stream id, epoch and offset all match, because
/// the same offset can be another record after a recovery or in a recreated stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Skips {
    ranges: Vec<SkippedRange>,
    /// The ranges in which only the records with one key are skipped.
    key_ranges: Vec<(SkippedRange, Bytes)>,
    moves: Vec<Move>,
}

/// A range of halted positions, with the position at which the application continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    pub(crate) at: Position,
    /// The offset after the last position.
    pub(crate) end: Offset,
    pub(crate) to: Position,
    /// With another reason, it is another move.
    pub(crate) reason: String,
}

impl Move {
    pub(crate) fn contains(&self, position: Position) -> bool {
        (self.at.stream_id, self.at.epoch) == (position.stream_id, position.epoch)
            && (self.at.offset..self.end).contains(&position.offset)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SkippedRange {
    /// The position of the first record.
    at: Position,
    /// The offset after the last record.
    end: Offset,
    /// Whether each record is parked before it is left out.
    parks: bool,
}

impl Skips {
    /// Parses the skips of an assignment. A skip with an invalid position has no effect.
    pub(crate) fn from_assignment(skips: &[pb::Skip]) -> Self {
        let mut parsed = Self::default();
        for skip in skips {
            let Some(Ok(at)) = skip.at.map(Position::try_from) else {
                continue;
            };
            let end = Offset::new(skip.end_offset());
            let parks = skip.park;
            let range = SkippedRange { at, end, parks };
            match skip.resume_at.map(Position::try_from) {
                None if skip.key.is_empty() => parsed.ranges.push(range),
                None => parsed.key_ranges.push((range, skip.key.clone())),
                Some(Ok(to)) => parsed.moves.push(Move {
                    at,
                    end,
                    to,
                    reason: skip.reason.clone(),
                }),
                Some(Err(_invalid)) => {}
            }
        }
        parsed
    }

    /// Returns the skips for a push that starts at `first`, in which each skip by key has become a
    /// range of its next consecutive records. `first_run` finds those within a range of offsets.
    pub(crate) fn resolve_keys(
        &self,
        first: Position,
        first_run: impl Fn(&[u8], Range<Offset>) -> Option<Range<Offset>>,
    ) -> Self {
        let mut ranges = self.ranges.clone();
        for &(SkippedRange { at, end, parks }, ref key) in &self.key_ranges {
            if at.stream_id == first.stream_id
                && first.offset < end
                && let Some(Range { start, end }) = first_run(key, at.offset.max(first.offset)..end)
            {
                let at = Position {
                    offset: start,
                    ..at
                };
                ranges.push(SkippedRange { at, end, parks });
            }
        }
        Self {
            ranges,
            ..Self::default()
        }
    }

    /// Returns the end of the skip that leaves out the record at `record` without a copy, if there is
    /// one.
    pub(crate) fn end_of(&self, record: Position) -> Option<Offset> {
        let plain = self.containing(record).filter(|it| !it.parks);
        plain.map(|it| it.end).max()
    }

    /// Returns whether a skip asks to park the record at `record`.
    pub(crate) fn parks(&self, record: Position) -> bool {
        self.containing(record).any(|it| it.parks)
    }

    fn containing(&self, record: Position) -> impl Iterator<Item = &SkippedRange> {
        self.ranges
            .iter()
            .filter(move |SkippedRange { at, end, .. }| {
                (at.stream_id, at.epoch) == (record.stream_id, record.epoch)
                    && (at.offset..*end).contains(&record.offset)
            })
    }

    /// Returns how many offsets a push that starts at `first` may span without containing a record
    /// that may be skipped.
    ///
    /// A read can reach a new epoch before the assignment does. The Writer repeats in that epoch
    /// each skip whose record has survived and drops the others, so a skip of an earlier epoch
    /// holds its offset back until then.
    pub(crate) fn offsets_max(&self, first: Position) -> u64 {
        self.ranges
            .iter()
            .filter(|it| it.at.stream_id == first.stream_id && it.at.epoch <= first.epoch)
            .filter(|it| first.offset < it.end)
            .map(|it| it.at.offset.get().saturating_sub(first.offset.get()))
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Returns whether a skip for one of these offsets, in any epoch, was added since `before`.
    pub(crate) fn has_new_skip(&self, before: &Self, offsets: &Range<Offset>) -> bool {
        let overlaps =
            |it: &SkippedRange| it.at.offset.max(offsets.start) < offsets.end.min(it.end);
        let mut new = self
            .ranges
            .iter()
            .filter(|range| !before.ranges.contains(range));
        let mut by_key = self
            .key_ranges
            .iter()
            .filter(|range| !before.key_ranges.contains(range));
        new.any(overlaps) || by_key.any(|(range, _)| overlaps(range))
    }

    /// Returns whether a move was added since `before`.
    pub(crate) fn has_new_move(&self, before: &Self) -> bool {
        self.moves.iter().any(|it| !before.moves.contains(it))
    }

    pub(crate) fn moves(&self) -> &[Move] {
        &self.moves
    }
}

/// Returns the leading offsets that are consecutive.
pub(crate) fn first_run(mut offsets: impl Iterator<Item = Offset>) -> Option<Range<Offset>> {
    let start = offsets.next()?;
    let mut end = start.advance(1)?;
    while offsets.next() == Some(end) {
        end = end.advance(1)?;
    }
    Some(start..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wire(stream_id: u64, epoch: u64, offset: u64) -> pb::Position {
        pb::Position {
            stream_id,
            epoch,
            offset,
        }
    }

    fn position(stream_id: u64, epoch: u64, offset: u64) -> Position {
        wire(stream_id, epoch, offset).try_into().unwrap()
    }

    fn move_from(skips: &Skips, stored: Position) -> Option<Position> {
        crate::delivery::moves::find(skips.moves(), stored).map(|it| it.to)
    }

    fn skip(at: pb::Position, resume_at: Option<pb::Position>) -> pb::Skip {
        pb::Skip {
            at: Some(at),
            resume_at,
            ..pb::Skip::default()
        }
    }

    #[test]
    fn push_ends_before_a_skip_of_its_epoch_or_an_earlier_one() {
        let skips = [skip(wire(7, 2, 15), None), skip(wire(7, 2, 10), None)];
        let skips = Skips::from_assignment(&skips);
        for (first, offsets_max) in [
            (position(7, 2, 0), 10),
            (position(7, 2, 9), 1),
            (position(7, 2, 10), 0),
            (position(7, 2, 11), 4),
            (position(7, 2, 16), u64::MAX),
            (position(7, 1, 10), u64::MAX),
            (position(7, 3, 10), 0),
            (position(8, 2, 10), u64::MAX),
        ] {
            assert_eq!(skips.offsets_max(first), offsets_max, "{first}");
        }
    }

    #[test]
    fn range_covers_its_offsets_in_its_epoch() {
        let range = pb::Skip {
            to_offset: 13,
            ..skip(wire(7, 2, 10), None)
        };
        let skips = Skips::from_assignment(&[skip(wire(7, 2, 12), None), range]);
        for (first, end, offsets_max) in [
            (position(7, 2, 9), None, 1),
            (position(7, 2, 10), Some(13), 0),
            (position(7, 2, 11), Some(13), 0),
            (position(7, 2, 12), Some(13), 0),
            (position(7, 2, 13), None, u64::MAX),
            (position(7, 3, 11), None, 0),
        ] {
            let found = (skips.end_of(first), skips.offsets_max(first));
            assert_eq!(found, (end.map(Offset::new), offsets_max), "{first}");
        }
    }

    #[test]
    fn skip_that_parks_leaves_out_nothing_by_itself() {
        let parked = pb::Skip {
            to_offset: 13,
            park: true,
            ..skip(wire(7, 2, 10), None)
        };
        let skips = Skips::from_assignment(&[parked, skip(wire(7, 2, 12), None)]);
        let parks = |offset| skips.parks(position(7, 2, offset));
        assert_eq!([9, 10, 12, 13].map(parks), [false, true, true, false]);
        let end = |offset| skips.end_of(position(7, 2, offset)).map(Offset::get);
        assert_eq!([10, 12].map(end), [None, Some(13)]);
        assert!(!skips.parks(position(7, 3, 10)));
    }

    #[test]
    fn skip_by_key_covers_only_the_records_of_its_key() {
        let skip = pb::Skip {
            to_offset: 20,
            key: "k".into(),
            ..skip(wire(7, 2, 10), None)
        };
        let skips = Skips::from_assignment(&[skip]);
        let find = |key: &[u8], within: Range<Offset>| {
            assert_eq!(key, b"k");
            let offsets = [9, 12, 13, 15, 20].into_iter().map(Offset::new);
            first_run(offsets.filter(|offset| within.contains(offset)))
        };
        for (first, end, offsets_max) in [
            (position(7, 2, 9), None, 3),
            (position(7, 2, 12), Some(14), 0),
            (position(7, 2, 14), None, 1),
            (position(7, 2, 16), None, u64::MAX),
            (position(7, 3, 12), None, 0),
        ] {
            let skips = skips.resolve_keys(first, find);
            let found = (skips.end_of(first), skips.offsets_max(first));
            assert_eq!(found, (end.map(Offset::new), offsets_max), "{first}");
        }
        let pushed = Offset::new(19)..Offset::new(21);
        assert!(skips.has_new_skip(&Skips::default(), &pushed));
        assert!(!skips.has_new_skip(&skips, &pushed));
    }

    #[test]
    fn move_covers_its_range_in_its_epoch() {
        let range = pb::Skip {
            to_offset: 13,
            ..skip(wire(7, 2, 10), Some(wire(7, 3, 5)))
        };
        let skips = Skips::from_assignment(&[range]);
        let is_moved = |offset| move_from(&skips, position(7, 2, offset)).is_some();
        assert_eq!([9, 10, 12, 13].map(is_moved), [false, true, true, false]);
        assert_eq!(move_from(&skips, position(7, 3, 11)), None);
    }

    #[test]
    fn move_skips_no_record_and_needs_the_exact_position() {
        let skips = Skips::from_assignment(&[
            skip(wire(7, 2, 10), Some(wire(8, 1, 0))),
            skip(wire(7, 2, 11), Some(wire(0, 1, 0))),
        ]);
        assert_eq!(skips.offsets_max(position(7, 2, 10)), u64::MAX);
        assert_eq!(
            move_from(&skips, position(7, 2, 10)),
            Some(position(8, 1, 0))
        );
        for other in [position(7, 2, 11), position(7, 1, 10), position(8, 2, 10)] {
            assert_eq!(move_from(&skips, other), None, "{other}");
        }
    }
}
