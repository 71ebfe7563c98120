//! [`OrphanAge`] decides which orphans are old enough to delete, without remembering any of them.
//!
//! An object that the index does not refer to, and that no garbage range covers, has one of these
//! histories:
//!
//! - It was never committed. The first snapshot that included its intent made that final.
//! - It was garbage, and the log has recorded its deletion. So it has served all its waits.
//! - A repair or a recovery has replaced it, which restarts the age of the orphans of its stream.
//! - Another epoch has stored it, and it has no abandoned records that are still kept.
//!
//! State has the running time of all these events, so a new leader continues the count.

use std::collections::BTreeMap;
use std::time::Duration;

use pyramid_protocol::StreamId;
use pyramid_runtime::millis;
use pyramid_state::State;
use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct OrphanAge {
    age: Duration,
    /// When this leader has restored the key object of a stream, which the log does not record.
    postponed_at: BTreeMap<StreamId, Instant>,
}

impl OrphanAge {
    pub(super) fn new(age: Duration) -> Self {
        let postponed_at = BTreeMap::new();
        Self { age, postponed_at }
    }

    /// Restarts the age of all orphans of a stream, for the rest of this term.
    pub(super) fn postpone(&mut self, stream_id: StreamId) {
        self.postponed_at.retain(|_, at| at.elapsed() < self.age);
        self.postponed_at.insert(stream_id, Instant::now());
    }

    /// Returns whether an orphan may be deleted. A key object has no intent. `state` must be at least
    /// as new as the one that did not refer to the orphan.
    pub(super) fn is_reached(
        &self,
        (state, running_ms): (&State, u64),
        stream_id: StreamId,
        intent: Option<u64>,
    ) -> bool {
        let Some(old_ms) = running_ms.checked_sub(millis(self.age)) else {
            return false;
        };
        let recovered_ms = state.epoch_starts().last().map(|it| it.running_ms);
        let repaired_ms = state.stream(stream_id).map(|it| it.repaired_ms);
        let postponed_at = self.postponed_at.get(&stream_id);
        recovered_ms.max(repaired_ms) <= Some(old_ms)
            && postponed_at.is_none_or(|at| at.elapsed() >= self.age)
            && intent <= state.snapshot_index_at(old_ms)
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1 as stored;
    use pyramid_state::fixture::{ORDERS, TestLog, epoch, id};
    use tokio::time::advance;

    use super::*;

    const AGE: Duration = Duration::from_millis(100);

    fn state_with(change: impl FnOnce(&mut stored::State)) -> State {
        let mut log = TestLog::with_orders(0);
        log.start_epoch(epoch(1));
        let mut image = log.state.to_image();
        image.epoch_starts[0].running_ms = 0;
        change(&mut image);
        State::from_image(image).unwrap()
    }

    #[test]
    fn age_counts_from_the_snapshot_with_the_intent() {
        let milestone = |(index, running_ms)| stored::RetainedSnapshot {
            epoch: 0,
            index,
            running_ms,
        };
        let state = state_with(|image| {
            let window = image.recovery_window.get_or_insert_default();
            window.milestones = [(10, 0), (20, 50)].map(milestone).to_vec();
        });
        let age = OrphanAge::new(AGE);
        let reached = |now_ms: u64| {
            [None, Some(10), Some(11), Some(21)]
                .map(|intent| age.is_reached((&state, now_ms), id(ORDERS), intent))
        };
        assert_eq!(reached(99), [false; 4]);
        assert_eq!(reached(100), [true, true, false, false]);
        assert_eq!(reached(149), [true, true, false, false]);
        assert_eq!(reached(150), [true, true, true, false]);
    }

    #[test]
    fn repair_restarts_one_stream_and_a_recovery_all() {
        let repaired = state_with(|image| image.streams[0].repaired_ms = 50);
        let recovered = state_with(|image| image.epoch_starts[0].running_ms = 50);
        let age = OrphanAge::new(AGE);
        let reached = |state: &State, now_ms: u64| {
            [ORDERS, ORDERS + 1].map(|stream| age.is_reached((state, now_ms), id(stream), None))
        };
        assert_eq!(reached(&repaired, 149), [false, true]);
        assert_eq!(reached(&repaired, 150), [true, true]);
        assert_eq!(reached(&recovered, 149), [false, false]);
        assert_eq!(reached(&recovered, 150), [true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn restored_key_object_postpones_its_stream() {
        let state = State::default();
        let mut age = OrphanAge::new(AGE);
        age.postpone(id(1));
        assert!(!age.is_reached((&state, 100), id(1), None));
        advance(AGE).await;
        assert!(age.is_reached((&state, 100), id(1), None));
    }
}
