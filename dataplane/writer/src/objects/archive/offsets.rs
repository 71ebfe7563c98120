//! [`NextOffsets`] knows the offset at which each stream enters an archive object.
//!
//! The archiver is behind State, and the log has no offsets. So it counts back from State once per
//! term, and then forward with each object. A repeated upload counts back over only its own entries.

use std::collections::BTreeMap;

use pyramid_protocol::StreamId;
use pyramid_state::State;

/// The number of new streams that never make the offsets [oversized](NextOffsets::is_oversized).
const SPARE_STREAMS: usize = 1_024;

/// The next offset of each stream before one log entry.
pub(crate) struct NextOffsets {
    /// The index of that entry.
    pub(crate) index: u64,
    offsets: BTreeMap<StreamId, u64>,
    len_max: usize,
}

impl NextOffsets {
    /// State remembers a deleted stream with records until long after those are archived.
    pub(crate) fn of(state: &State) -> Self {
        let existing = state.streams().map(|it| (it.id, it.next.get()));
        let deleted = state.all_deleting().map(|(id, it)| (id, it.next_offset));
        let offsets: BTreeMap<_, _> = existing.chain(deleted).collect();
        Self {
            index: state.next_index(),
            len_max: 2 * offsets.len() + SPARE_STREAMS,
            offsets,
        }
    }

    /// Returns whether it is time to start again from State, which drops the deleted streams.
    pub(crate) fn is_oversized(&self) -> bool {
        self.offsets.len() > self.len_max
    }

    /// Moves past `count` records, and returns the offset of the first.
    pub(crate) fn advance(&mut self, id: StreamId, count: u64) -> u64 {
        let next = self.offsets.entry(id).or_default();
        *next += count;
        *next - count
    }

    /// Moves back by `count` records.
    pub(crate) fn rewind(&mut self, id: StreamId, count: u64) {
        let next = self.offsets.entry(id).or_default();
        *next = next.saturating_sub(count);
    }
}

#[cfg(test)]
mod tests {
    use pyramid_state::fixture::{ORDERS, TestLog, delete, id};

    use super::*;

    #[test]
    fn deleted_stream_keeps_its_offsets() {
        let mut log = TestLog::with_orders(5);
        log.command(delete(ORDERS));
        let mut offsets = NextOffsets::of(&log.state);
        offsets.rewind(id(ORDERS), 3);
        assert_eq!(
            [1, 2].map(|count| offsets.advance(id(ORDERS), count)),
            [2, 3]
        );
    }

    #[test]
    fn new_streams_start_at_zero_and_are_bounded() {
        let mut offsets = NextOffsets::of(&State::default());
        for number in 1..=SPARE_STREAMS as u64 + 1 {
            assert!(!offsets.is_oversized());
            assert_eq!(offsets.advance(id(number), 1), 0);
        }
        assert!(offsets.is_oversized());
    }
}
