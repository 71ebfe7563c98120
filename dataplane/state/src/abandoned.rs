//! What other epochs have stored beyond this history.
//!
//! A record is *abandoned* if an ancestor wrote it after the point from which this history continues,
//! or if an epoch wrote it that is no ancestor. Offsets decide that, because the log indexes of two
//! histories overlap. Abandoned records are kept until their epoch is discarded.

use pyramid_protocol::pb::v1::History;
use pyramid_protocol::{Offset, StreamId};

use super::control::{Result, invalid};
use super::data::State;
use super::outcome::ControlOutcome;

impl State {
    /// Returns the offset from which the records that `epoch` wrote to a stream are abandoned. None are
    /// in the current epoch, or in a stream that this history has deleted.
    #[must_use]
    pub fn abandoned_from(&self, epoch: u64, id: StreamId) -> Option<Offset> {
        if epoch == self.epoch {
            return None;
        }
        let Some(stream) = self.stream(id) else {
            return (!self.is_id_used(id)).then_some(Offset::START);
        };
        // After a rebuild from chunks, only the stream knows all of its ancestors.
        let is_ancestor = self.descends_from(epoch)
            || stream.created_epoch == epoch
            || stream.safe_offsets.iter().any(|it| it.epoch == epoch);
        let safe = stream.safe_since(epoch).filter(|_| is_ancestor);
        Some(safe.unwrap_or(Offset::START))
    }

    /// Returns the index from which the log of `epoch` is not part of this history, or `None` for the
    /// current epoch.
    #[must_use]
    pub fn abandoned_index(&self, epoch: u64) -> Option<u64> {
        if !self.descends_from(epoch) {
            return Some(0);
        }
        let successor = self.epoch_starts.iter().find(|it| it.epoch > epoch);
        successor.map(|it| it.abandoned_index)
    }

    /// Returns whether this history has the erasure that `epoch` has logged for a stream at `index`.
    #[must_use]
    pub fn includes_erasure(&self, id: StreamId, epoch: u64, index: u64) -> bool {
        let Some(erasures) = self.stream(id).and_then(|it| it.erasures.as_ref()) else {
            return false;
        };
        let end = self.abandoned_index(epoch).unwrap_or(self.next_index());
        let mut rebuilt = self.rebuilt_epochs.iter();
        index < end
            || rebuilt.any(|it| it.epoch == epoch && index < it.next_index)
            // A recovery adopts erasures from beyond a gap in the log.
            || erasures.receipts().any(|it| (it.epoch, it.id) == (epoch, index))
    }

    /// Returns whether an object must be kept whose records `epoch` wrote up to the offset `next`.
    #[must_use]
    pub fn keeps_abandoned(&self, epoch: u64, id: StreamId, next: Offset) -> bool {
        !self.is_discarded(epoch)
            && self
                .abandoned_from(epoch, id)
                .is_some_and(|from| from < next)
    }

    /// Returns whether an administrator has given up the abandoned records of `epoch`.
    #[must_use]
    pub fn is_discarded(&self, epoch: u64) -> bool {
        self.discarded_epochs.contains(&epoch)
    }

    /// Returns the description of this history that responses carry.
    #[must_use]
    pub fn history(&self) -> History {
        let replaced = self.lineage().chain(self.discarded_epochs.iter().copied());
        History::new(&self.cluster_id.unwrap_or_default(), self.epoch, replaced)
    }

    pub(super) fn discard_epoch(&mut self, epoch: u64) -> Result {
        if epoch == self.epoch {
            return Err(invalid(
                "the Writer is running in that epoch; name one that `pyramid verify` reports",
            ));
        }
        self.discarded_epochs.insert(epoch);
        Ok(ControlOutcome::EpochDiscarded)
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1::command::Command;
    use pyramid_protocol::pb::stored::v1::{DiscardEpoch, Erase, RebuiltEpoch};

    use super::*;
    use crate::fixture::{ORDERS, TestLog, delete, epoch, id, op};

    /// Returns a log that has 3 records from epoch 0, and 2 from its successor.
    fn recovered() -> TestLog {
        let mut log = TestLog::with_orders(3);
        log.start_epoch(epoch(1));
        log.appended(op(ORDERS, 2));
        log
    }

    fn keeps(state: &State, epoch: u64, stream: u64, next: u64) -> bool {
        state.keeps_abandoned(epoch, id(stream), Offset::new(next))
    }

    #[test]
    fn only_records_that_this_history_lacks_are_kept() {
        let mut log = recovered();
        for (epoch, stream, next, is_kept) in [
            (0, ORDERS, 3, false),
            (0, ORDERS, 4, true),
            (0, ORDERS + 1, 1, true),
            (epoch(1), ORDERS, 9, false),
            (epoch(1) - 1, ORDERS, 1, true),
            (epoch(1) + 1, ORDERS, 1, true),
        ] {
            assert_eq!(
                keeps(&log.state, epoch, stream, next),
                is_kept,
                "{epoch} {next}"
            );
        }
        log.command(delete(ORDERS));
        assert!(!keeps(&log.state, 0, ORDERS, 4));
    }

    #[test]
    fn log_of_an_ancestor_is_abandoned_from_its_successor_on() {
        let state = recovered().state;
        let indexes = [0, epoch(1), epoch(2)].map(|it| state.abandoned_index(it));
        assert_eq!(
            indexes,
            [Some(state.epoch_starts()[0].index), None, Some(0)]
        );
    }

    #[test]
    fn erasures_of_siblings_and_after_the_fork_are_foreign() {
        let mut log = recovered();
        let includes =
            |state: &State, epoch, index| state.includes_erasure(id(ORDERS), epoch, index);
        assert!(!includes(&log.state, 0, 1), "the stream has no erasure");
        log.command(Command::Erase(Erase {
            stream_id: ORDERS,
            epoch: epoch(1),
            next_offset: 1,
            key_digests: vec![vec![1_u8; 16].into()],
            ..Erase::default()
        }));
        let fork = log.state.abandoned_index(0).unwrap();
        let next = log.state.next_index();
        let mut image = log.state.to_image();
        image.rebuilt_epochs.push(RebuiltEpoch {
            epoch: 7,
            next_index: 2,
        });
        let state = State::from_image(image).unwrap();
        for (epoch, end) in [(0, fork), (epoch(1), next), (7, 2)] {
            let found = [end - 1, end].map(|index| includes(&state, epoch, index));
            assert_eq!(found, [true, false], "{epoch}");
        }
        assert!(!includes(&state, epoch(1) + 1, 1));
    }

    #[test]
    fn any_epoch_but_the_current_one_can_be_discarded() {
        let mut log = recovered();
        let mut discard = |epoch| log.command(Command::DiscardEpoch(DiscardEpoch { epoch }));
        assert!(matches!(discard(epoch(1)), ControlOutcome::Refused(_)));
        assert_eq!(discard(0), ControlOutcome::EpochDiscarded);
        log.start_epoch(epoch(2));
        let state = State::from_image(log.state.to_image()).unwrap();
        assert_eq!(
            [0, epoch(1)].map(|it| keeps(&state, it, ORDERS, 9)),
            [false, true]
        );
    }
}
