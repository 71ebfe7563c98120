//! The known losses of a stream: retained offsets whose objects are missing or damaged.
//!
//! A loss is only a report. The index still refers to the lost objects, so restoring them is enough,
//! and no object is ever deleted because of a loss. The ranges are sorted and merged, so there is at
//! most one for each retained chunk.

use std::ops::Range;
use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::{self as stored, LostRange};
use pyramid_protocol::{Offset, StreamId};

use super::control::{Result, invalid};
use super::data::State;
use super::outcome::ControlOutcome;
use super::stream::Stream;

impl State {
    pub(super) fn losses_checked(&mut self, command: &stored::LossesChecked) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        if !are_ordered(&command.lost) {
            return Err(invalid("the lost ranges are empty or not sorted"));
        }
        let lost: Vec<_> = command
            .lost
            .iter()
            .map(|it| it.base_offset..it.next_offset)
            .collect();
        let losses = stream.losses_after(&(command.base_offset..command.next_offset), &lost);
        let running_ms = self.running_ms;
        self.resize(stream.id, |stream| {
            let before = std::mem::replace(&mut stream.losses, losses);
            // A pass skips an accepted loss, so a restored chunk may have erased records.
            for loss in before.iter().filter(|it| it.accepted) {
                let offsets = loss.base_offset..loss.next_offset;
                // A loss leaves out the trimmed part of its chunk.
                let start = if offsets.start == stream.first.get() {
                    stream.index_start().get()
                } else {
                    offsets.start
                };
                if !stream.is_loss_accepted(&offsets)
                    && let Some(erasures) = &mut stream.erasures
                {
                    Arc::make_mut(erasures).scan_again(&(start..offsets.end), running_ms);
                }
            }
            ControlOutcome::LossesRecorded {
                lost_records: stream.lost_records(),
            }
        })
    }

    pub(super) fn accept_loss(&mut self, command: &stored::AcceptLoss) -> Result {
        let id = self.existing_stream(command.stream_id)?.id;
        self.resize(id, |stream| {
            // A loss that was found since the administrator looked must not be accepted unseen.
            if stream.lost_records() == command.lost_records {
                stream
                    .losses
                    .iter_mut()
                    .for_each(|loss| loss.accepted = true);
                stream.losses = stream.losses_after(&(0..0), &[]);
            }
            ControlOutcome::LossesRecorded {
                lost_records: stream.lost_records(),
            }
        })
    }

    /// Adds the sorted gaps that a recovery leaves in a stream to its known losses.
    pub fn add_losses(&mut self, id: StreamId, gaps: &[Range<Offset>]) {
        let lost: Vec<_> = gaps
            .iter()
            .map(|gap| gap.start.get()..gap.end.get())
            .collect();
        self.streams.resize(id, |stream| {
            stream.losses = stream.losses_after(&(0..0), &lost);
        });
    }
}

impl Stream {
    /// Returns the known losses after a check of the offsets `checked` has found the sorted ranges
    /// `lost`.
    #[must_use]
    pub fn losses_after(&self, checked: &Range<u64>, lost: &[Range<u64>]) -> Vec<LostRange> {
        let stored = self.first.get()..self.shipped.get();
        let known = self
            .losses
            .iter()
            .flat_map(|it| [it.base_offset, it.next_offset]);
        let ranges = lost.iter().chain([checked, &stored]);
        let mut bounds: Vec<u64> = ranges
            .flat_map(|it| [it.start, it.end])
            .chain(known)
            .collect();
        bounds.sort_unstable();
        bounds.dedup();
        let mut losses: Vec<LostRange> = Vec::new();
        // All offsets between two neighbouring bounds are alike.
        for (&base_offset, &next_offset) in bounds.iter().zip(bounds.iter().skip(1)) {
            let found = lost.get(lost.partition_point(|it| it.end <= base_offset));
            let before = self.loss_at(base_offset);
            let is_lost = found.is_some_and(|it| it.start <= base_offset)
                || (before.is_some() && !checked.contains(&base_offset));
            if !(is_lost && stored.contains(&base_offset)) {
                continue;
            }
            let accepted = before.is_some_and(|it| it.accepted);
            match losses.last_mut() {
                Some(last) if (last.next_offset, last.accepted) == (base_offset, accepted) => {
                    last.next_offset = next_offset;
                }
                Some(_) | None => losses.push(LostRange {
                    base_offset,
                    next_offset,
                    accepted,
                }),
            }
        }
        losses
    }

    /// Returns the known losses that no administrator has accepted, in offset order.
    pub fn unaccepted_losses(&self) -> impl Iterator<Item = Range<u64>> {
        self.losses
            .iter()
            .filter(|it| !it.accepted)
            .map(|it| it.base_offset..it.next_offset)
    }

    /// Returns the number of records in those losses.
    #[must_use]
    pub fn lost_records(&self) -> u64 {
        self.unaccepted_losses()
            .map(|loss| loss.end - loss.start)
            .sum()
    }

    /// Returns whether any of these offsets is known to be lost.
    #[must_use]
    pub fn has_loss(&self, offsets: &Range<u64>) -> bool {
        self.losses_from(offsets.start)
            .next()
            .is_some_and(|it| it.base_offset < offsets.end)
    }

    /// Returns whether the loss of all of these offsets is accepted.
    #[must_use]
    pub fn is_loss_accepted(&self, offsets: &Range<u64>) -> bool {
        self.loss_at(offsets.start)
            .is_some_and(|it| it.accepted && offsets.end <= it.next_offset)
    }

    /// Returns the offset after the lost records, if the one at `offset` is known to be lost.
    #[must_use]
    pub fn loss_end(&self, offset: Offset) -> Option<Offset> {
        let mut end = self.loss_at(offset.get())?.next_offset;
        while let Some(next) = self.loss_at(end) {
            end = next.next_offset;
        }
        Some(Offset::new(end))
    }

    /// Forgets the losses below the first offset.
    pub(super) fn trim_losses(&mut self) {
        if self
            .losses
            .first()
            .is_some_and(|oldest| oldest.base_offset < self.first.get())
        {
            self.losses = self.losses_after(&(0..0), &[]);
        }
    }

    fn loss_at(&self, offset: u64) -> Option<&LostRange> {
        self.losses_from(offset)
            .next()
            .filter(|it| it.base_offset <= offset)
    }

    fn losses_from(&self, offset: u64) -> impl Iterator<Item = &LostRange> {
        self.losses
            .iter()
            .skip(self.losses.partition_point(|it| it.next_offset <= offset))
    }
}

/// Returns whether the ranges are sorted, and none is empty or overlaps another.
pub(super) fn are_ordered(ranges: &[LostRange]) -> bool {
    ranges.iter().all(|it| it.base_offset < it.next_offset)
        && ranges.is_sorted_by(|a, b| a.next_offset <= b.base_offset)
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1::command::Command;

    use super::*;
    use crate::ControlRefusal;
    use crate::fixture::{ORDERS, TestLog, commit, key_stored, seal, trim};

    /// Returns a stream with 20 shipped records.
    fn shipped() -> TestLog {
        let mut log = TestLog::with_orders(20);
        log.command(key_stored(ORDERS, 3));
        let intent = log.next_id().index;
        log.command(seal(ORDERS, 0, 20));
        log.command(Command::ChunkCommitted(commit(intent, 0, 20, (0, 1))));
        log
    }

    fn checked(offsets: Range<u64>, lost: &[(u64, u64)]) -> Command {
        let lost = lost.iter().map(|&(base_offset, next_offset)| LostRange {
            base_offset,
            next_offset,
            accepted: false,
        });
        Command::LossesChecked(stored::LossesChecked {
            stream_id: ORDERS,
            base_offset: offsets.start,
            next_offset: offsets.end,
            lost: lost.collect(),
        })
    }

    fn accept(lost_records: u64) -> Command {
        Command::AcceptLoss(stored::AcceptLoss {
            stream_id: ORDERS,
            lost_records,
        })
    }

    fn losses(log: &TestLog) -> Vec<(u64, u64, bool)> {
        assert_eq!(State::decode(&log.state.encode()).as_ref(), Ok(&log.state));
        log.orders()
            .losses
            .iter()
            .map(|it| (it.base_offset, it.next_offset, it.accepted))
            .collect()
    }

    #[test]
    fn check_replaces_only_the_losses_in_its_range() {
        let mut log = shipped();
        log.command(checked(0..10, &[(2, 4), (4, 5), (8, 10)]));
        log.command(checked(10..30, &[(10, 12), (19, 30)]));
        assert_eq!(
            losses(&log),
            [(2, 5, false), (8, 12, false), (19, 20, false)]
        );
        log.command(checked(3..9, &[]));
        assert_eq!(
            losses(&log),
            [(2, 3, false), (9, 12, false), (19, 20, false)]
        );
        let has_loss = [0..2, 0..3, 3..9, 11..13].map(|it| log.orders().has_loss(&it));
        assert_eq!(has_loss, [false, true, false, true]);
        for lost in [[(1, 3), (2, 4)], [(1, 1), (2, 4)]] {
            let refusal = log.apply_refused(checked(0..20, &lost));
            assert!(matches!(refusal, ControlRefusal::Invalid { .. }));
        }
    }

    #[test]
    fn acceptance_covers_only_the_losses_that_were_seen() {
        let mut log = shipped();
        log.command(checked(0..20, &[(4, 6)]));
        for (seen, lost_records) in [(1, 2), (3, 2), (2, 0)] {
            assert_eq!(
                log.command(accept(seen)),
                ControlOutcome::LossesRecorded { lost_records }
            );
        }
        log.command(checked(0..20, &[(4, 9)]));
        assert_eq!(losses(&log), [(4, 6, true), (6, 9, false)]);
        let ends = [3, 4, 8, 9].map(|at| log.orders().loss_end(Offset::new(at)).map(Offset::get));
        assert_eq!(ends, [None, Some(9), Some(9), None]);
        let accepted = [3..6, 4..6, 4..7].map(|it| log.orders().is_loss_accepted(&it));
        assert_eq!(accepted, [false, true, false]);
        log.command(accept(3));
        assert_eq!(losses(&log), [(4, 9, true)]);

        // Records that were restored and are lost again are a new loss.
        log.command(checked(0..20, &[]));
        log.command(checked(0..20, &[(4, 6)]));
        assert_eq!(losses(&log), [(4, 6, false)]);
    }

    #[test]
    fn trimmed_records_are_not_lost() {
        let mut log = shipped();
        log.command(checked(0..20, &[(1, 3), (5, 9)]));
        log.command(trim(ORDERS, 6));
        assert_eq!(losses(&log), [(6, 9, false)]);
        log.command(checked(0..20, &[(1, 3)]));
        assert_eq!(losses(&log), []);
    }
}
