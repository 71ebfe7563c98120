//! [`Flush`]: decides when a stream has all rows that were committed before a request. This module
//! performs no I/O.
//!
//! Rows join batches in the order of their ids. The first look at the database therefore fixes the
//! highest id that is owed. Once no such row waits, the last batch is the goal, and the flush is complete
//! when the cursor has reached it. Later rows thus never delay a flush by more than the batches that
//! were formed between two looks.

use std::ops::RangeInclusive;

use crate::backfill::CaptureState;

/// How far a stream is sent, in one snapshot of the database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The identity of the database, which only an empty outbox lacks.
    pub(crate) database_id: Option<String>,
    /// The lowest and the highest id of the rows that wait for a batch.
    pub(crate) waiting_ids: Option<RangeInclusive<i64>>,
    /// The name and the number of the chain's last batch.
    pub(crate) last_batch: Option<(String, u64)>,
    /// The number of the cursor's batch, if the chain has that batch. `goal_number` is the same for
    /// [`Flush::goal`].
    pub(crate) cursor_number: Option<u64>,
    pub(crate) goal_number: Option<u64>,
    pub(crate) capture: Option<CaptureState>,
}

/// A flush of one stream of one database.
#[derive(Debug, Default)]
pub(crate) struct Flush {
    last_owed_id: Option<i64>,
    goal: Option<String>,
}

impl Flush {
    /// Returns the name of a batch after which no row is owed, once that is known.
    pub(crate) fn goal(&self) -> Option<&str> {
        self.goal.as_deref()
    }

    /// Takes the next snapshot, and returns whether the flush is complete.
    pub(crate) fn step(&mut self, progress: Progress) -> bool {
        // The old rows of a captured table are owed too.
        if progress.capture.is_some_and(|it| it != CaptureState::Live) {
            *self = Self::default();
            return false;
        }
        if self.goal.is_some() && progress.goal_number.is_some() {
            return progress.cursor_number >= progress.goal_number;
        }
        // If the goal was discarded, its rows wait again with negative ids. Those are always owed.
        self.goal = None;
        let waiting = progress.waiting_ids;
        let highest = waiting.as_ref().map_or(0, |it| (*it.end()).max(0));
        let last_owed_id = *self.last_owed_id.get_or_insert(highest);
        if waiting.is_some_and(|it| *it.start() <= last_owed_id) {
            return false;
        }
        let Some((name, number)) = progress.last_batch else {
            return true;
        };
        self.goal = Some(name);
        progress.cursor_number >= Some(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(waiting: Option<RangeInclusive<i64>>, last: u64, cursor: u64) -> Progress {
        Progress {
            waiting_ids: waiting,
            last_batch: Some((format!("{last}:a"), last)),
            cursor_number: Some(cursor),
            ..Progress::default()
        }
    }

    #[test]
    fn idle_outbox_is_flushed_at_once() {
        assert!(Flush::default().step(Progress::default()));
        assert!(Flush::default().step(progress(None, 4, 4)));
    }

    #[test]
    fn batch_that_the_stream_may_lack_is_owed() {
        assert!(!Flush::default().step(progress(None, 4, 3)));
        let unknown_cursor = Progress {
            cursor_number: None,
            ..progress(None, 4, 4)
        };
        assert!(!Flush::default().step(unknown_cursor));
    }

    #[test]
    fn backfill_is_owed_up_to_its_last_batch() {
        let captured = |state, last, cursor| Progress {
            capture: Some(state),
            ..progress(None, last, cursor)
        };
        let mut flush = Flush::default();
        assert!(!flush.step(captured(CaptureState::Backfilling, 4, 4)));
        assert!(!flush.step(captured(CaptureState::Live, 9, 8)));
        assert!(flush.step(captured(CaptureState::Live, 9, 9)));
    }

    #[test]
    fn later_rows_and_batches_are_not_owed() {
        let mut flush = Flush::default();
        assert!(!flush.step(progress(Some(10..=20), 4, 4)));
        assert!(!flush.step(progress(Some(20..=90), 5, 5)));
        assert!(!flush.step(progress(Some(21..=120), 6, 5)));
        assert_eq!(flush.goal(), Some("6:a"));
        assert!(flush.step(Progress {
            goal_number: Some(6),
            ..progress(Some(70..=200), 7, 6)
        }));
    }

    #[test]
    fn rows_of_a_discarded_goal_are_owed_again() {
        let mut flush = Flush::default();
        assert!(!flush.step(progress(None, 6, 5)));
        // Another batch with the same number has only some of the rows.
        assert!(!flush.step(progress(Some(-3..=40), 6, 6)));
        assert!(flush.step(progress(Some(30..=40), 7, 7)));
    }
}
