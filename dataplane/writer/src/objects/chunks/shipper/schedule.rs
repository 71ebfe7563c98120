//! [`SealSchedule`] orders the streams by the time of their next seal, so that the shipper visits
//! only those that have changed or are due. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use pyramid_protocol::{Offset, StreamId};
use pyramid_state::State;
use pyramid_state::live_index::{LiveIndex, UnsealedTail};

use super::plan::{SealExtent, SealThresholds};
use crate::objects::settings::ShipperSettings;

/// The streams with unsealed records.
pub(super) struct SealSchedule {
    defaults: ShipperSettings,
    is_under_pressure: bool,
    /// The log time from which each stream is due, in milliseconds.
    due_ms: BTreeMap<StreamId, u64>,
    /// The same entries, in the order of their times.
    queue: BTreeSet<(u64, StreamId)>,
}

impl SealSchedule {
    pub(super) fn new(defaults: ShipperSettings) -> Self {
        Self {
            defaults,
            is_under_pressure: false,
            due_ms: BTreeMap::new(),
            queue: BTreeSet::new(),
        }
    }

    /// Must be called after each change of a stream's records, seals or settings.
    pub(super) fn update(&mut self, state: &State, live: &LiveIndex, id: StreamId) {
        if let Some(due_ms) = self.due_ms.remove(&id) {
            self.queue.remove(&(due_ms, id));
        }
        if let Some((thresholds, unsealed)) = self.unsealed(state, live, id) {
            let due_ms = thresholds.due_ms(&unsealed);
            self.due_ms.insert(id, due_ms);
            self.queue.insert((due_ms, id));
        }
    }

    /// Sets whether the log is under pressure. A change moves the thresholds of all streams.
    pub(super) fn set_pressure(
        &mut self,
        state: &State,
        live: &LiveIndex,
        is_under_pressure: bool,
    ) {
        if std::mem::replace(&mut self.is_under_pressure, is_under_pressure) != is_under_pressure {
            live.stream_ids()
                .for_each(|id| self.update(state, live, id));
        }
    }

    /// Returns the streams that are due, the longest first, and the offsets up to which to seal.
    pub(super) fn due(
        &self,
        state: &State,
        live: &LiveIndex,
        now_ms: u64,
    ) -> impl Iterator<Item = (StreamId, Offset)> {
        let due = self
            .queue
            .iter()
            .take_while(move |(due_ms, _)| *due_ms <= now_ms);
        due.filter_map(move |&(_, id)| {
            let (thresholds, unsealed) = self.unsealed(state, live, id)?;
            let next = match thresholds.due(&unsealed, now_ms)? {
                SealExtent::All => unsealed.next,
                SealExtent::OneChunk => live.seal_range(id, thresholds.chunk_bytes)?.next,
            };
            Some((id, next))
        })
    }

    fn unsealed(
        &self,
        state: &State,
        live: &LiveIndex,
        id: StreamId,
    ) -> Option<(SealThresholds, UnsealedTail)> {
        let settings = &state.stream(id)?.settings;
        let thresholds = SealThresholds::new(settings, self.defaults, self.is_under_pressure);
        Some((thresholds, live.unsealed(id)?))
    }
}

#[cfg(test)]
mod tests {
    use pyramid_state::fixture::{ORDERS, TestLog, id, op, seal};

    use super::*;
    use crate::objects::settings::TEST_SETTINGS;

    #[test]
    fn stream_is_queued_from_its_append_until_its_seal() {
        let mut log = TestLog::with_orders(1);
        let mut schedule = SealSchedule::new(TEST_SETTINGS);
        log.appended(op(ORDERS, 2));
        schedule.update(&log.state, &log.live, id(ORDERS));
        let unsealed = log.live.unsealed(id(ORDERS)).unwrap();
        let due = |schedule: &SealSchedule, log: &TestLog, ages_ms: [u64; 2]| {
            ages_ms.map(|ms| {
                schedule
                    .due(&log.state, &log.live, unsealed.oldest_ms + ms)
                    .next()
            })
        };
        let expected = [None, Some((id(ORDERS), unsealed.next))];
        assert_eq!(due(&schedule, &log, [599, 600]), expected);
        schedule.set_pressure(&log.state, &log.live, true);
        assert_eq!(due(&schedule, &log, [74, 75]), expected);

        log.command(seal(ORDERS, 0, unsealed.next.get()));
        schedule.update(&log.state, &log.live, id(ORDERS));
        assert_eq!((schedule.queue.len(), schedule.due_ms.len()), (0, 0));
    }
}
