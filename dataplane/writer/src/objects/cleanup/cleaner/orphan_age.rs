//! [`OrphanAge`] decides which orphans are old enough to delete, without remembering any of them.
//!
//! An object that the index does not refer to, and that no garbage range covers, has one of these
//! histories:
//!
//! - It was never committed. The first snapshot that included its intent made that final.
//! - It was garbage, and the log has recorded its deletion. So it has served all its waits.
//! - A repair has replaced it, which [postpones](OrphanAge::postpone) the orphans of its stream.
//! - Another epoch has stored it, and it has no abandoned records that are still kept.
//!
//! Ages count within one leader's term, so the repairs of earlier leaders are old enough too.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pyramid_protocol::StreamId;
use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct OrphanAge {
    age: Duration,
    started_at: Instant,
    /// The log indexes of snapshots, and when each was first seen, in ascending order.
    snapshots: VecDeque<(u64, Instant)>,
    /// When the objects of a stream were last repaired.
    postponed_at: BTreeMap<StreamId, Instant>,
}

impl OrphanAge {
    pub(super) fn new(age: Duration) -> Self {
        let snapshots = VecDeque::new();
        let postponed_at = BTreeMap::new();
        Self {
            age,
            started_at: Instant::now(),
            snapshots,
            postponed_at,
        }
    }

    /// Records the log index of the newest snapshot.
    pub(super) fn record_snapshot(&mut self, index: u64) {
        if self
            .snapshots
            .back()
            .is_none_or(|(newest, _)| *newest < index)
        {
            self.snapshots.push_back((index, Instant::now()));
        }
        let old = self
            .snapshots
            .partition_point(|(_, at)| at.elapsed() >= self.age);
        self.snapshots.drain(..old.saturating_sub(1));
    }

    /// Restarts the age of all orphans of a stream.
    pub(super) fn postpone(&mut self, stream_id: StreamId) {
        self.postponed_at.retain(|_, at| at.elapsed() < self.age);
        self.postponed_at.insert(stream_id, Instant::now());
    }

    /// Returns whether an orphan may be deleted. A key object has no intent.
    pub(super) fn is_reached(&self, stream_id: StreamId, intent: Option<u64>) -> bool {
        let is_old = |at: &Instant| at.elapsed() >= self.age;
        let settled = self
            .snapshots
            .front()
            .filter(|(_, at)| is_old(at))
            .map(|(index, _)| *index);
        is_old(
            self.postponed_at
                .get(&stream_id)
                .unwrap_or(&self.started_at),
        ) && intent.is_none_or(|intent| Some(intent) <= settled)
    }
}

#[cfg(test)]
mod tests {
    use pyramid_state::fixture::id;
    use tokio::time::advance;

    use super::*;

    const AGE: Duration = Duration::from_secs(100);
    const TICK: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn age_counts_from_the_snapshot_with_the_intent() {
        let mut age = OrphanAge::new(AGE);
        let reached = |age: &OrphanAge| {
            [None, Some(10), Some(11), Some(21)].map(|intent| age.is_reached(id(1), intent))
        };
        age.record_snapshot(10);
        advance(AGE - TICK).await;
        age.record_snapshot(20);
        assert_eq!(reached(&age), [false; 4]);
        advance(TICK).await;
        age.record_snapshot(20);
        assert_eq!(reached(&age), [true, true, false, false]);
        advance(AGE - TICK).await;
        age.record_snapshot(30);
        assert_eq!(reached(&age), [true, true, true, false]);
        assert_eq!(age.snapshots.len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn repair_restarts_the_age_of_its_stream() {
        let mut age = OrphanAge::new(AGE);
        age.record_snapshot(10);
        advance(AGE).await;
        age.postpone(id(1));
        let reached = |age: &OrphanAge| [1, 2].map(|stream| age.is_reached(id(stream), Some(10)));
        advance(AGE - TICK).await;
        assert_eq!(reached(&age), [false, true]);
        advance(TICK).await;
        assert_eq!(reached(&age), [true, true]);
    }
}
