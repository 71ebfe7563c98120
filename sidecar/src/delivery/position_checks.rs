//! Schedules the position checks of idle and halted streams.
//!
//! Each check costs the application a transaction, so the streams of a subscription take turns. A
//! stream that is due reserves the next free turn, and therefore waits for at most one turn of
//! each other stream. A database is lost or restored as a whole, so one mismatch checks all streams
//! at once.
//!
//! For that reason, a sample notices most replays and restores soon. A second schedule, with a
//! shorter idle time and a longer gap, lets one stream after the other be that sample.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::Position;
use tokio::time::Instant;

/// The reason why a position must be checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckCause {
    /// It is the stream's turn.
    Periodic,
    /// An event affects all streams, such as a reconnect or a mismatch in another stream.
    Event,
}

/// Returns whether all streams must be checked, because the application is at `actual` instead of
/// `expected`. `cause` is `None` if the push was not a position check.
pub(crate) fn must_check_all(
    cause: Option<CheckCause>,
    expected: Position,
    actual: Option<Position>,
) -> bool {
    match cause {
        Some(CheckCause::Periodic) => true,
        // The other streams are being checked already.
        Some(CheckCause::Event) => false,
        // A lost response or a second Pod routinely leaves the application further ahead.
        None => actual.is_none_or(|actual| {
            actual.stream_id != expected.stream_id || actual.offset < expected.offset
        }),
    }
}

/// The schedule that the streams of a subscription share. Clones are cheap.
#[derive(Clone, Debug)]
pub(crate) struct CheckSchedule {
    gap: Duration,
    next_turn: Arc<Mutex<Instant>>,
}

impl CheckSchedule {
    /// Creates a schedule with at least `gap` between two turns.
    pub(crate) fn new(gap: Duration) -> Self {
        let next_turn = Arc::new(Mutex::new(Instant::now()));
        Self { gap, next_turn }
    }

    /// Returns when a stream that is due at `due` should check its position or ask again.
    ///
    /// `turn` is the stream's reservation. It is kept even if a push has made it unnecessary, so
    /// that a stream never holds two turns and the queue stays bounded.
    pub(crate) fn check_at(
        &self,
        turn: &mut Option<Instant>,
        due: Instant,
        now: Instant,
    ) -> Instant {
        if now < due {
            return due;
        }
        turn.take_if(|turn| *turn < due);
        *turn.get_or_insert_with(|| {
            let mut next_turn = self.next_turn.lock();
            let turn = now.max(*next_turn);
            *next_turn = turn + self.gap;
            turn
        })
    }

    /// Works like [`Self::check_at`], but takes no turn that is more than `wait_max` away. The turns
    /// of stopped streams therefore delay the others by no more than that.
    pub(crate) fn check_within(
        &self,
        turn: &mut Option<Instant>,
        due: Instant,
        now: Instant,
        wait_max: Duration,
    ) -> Option<Instant> {
        let needs_turn = now >= due && turn.is_none_or(|turn| turn < due);
        let is_full = needs_turn && *self.next_turn.lock() > now + wait_max;
        (!is_full).then(|| self.check_at(turn, due, now))
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::limits::SUBSCRIPTION_STREAMS_MAX;
    use pyramid_protocol::{Offset, StreamId};

    use super::*;
    use crate::config::Timing;

    const IDLE: Duration = Timing::DEFAULT.idle_check;
    const GAP: Duration = Timing::DEFAULT.check_gap;

    #[test]
    fn two_checks_per_second_reach_all_streams_in_ten_minutes() {
        let schedule = CheckSchedule::new(GAP);
        let start = Instant::now();
        let mut streams = vec![(None, start); SUBSCRIPTION_STREAMS_MAX];
        for tick in 0..2400 {
            let now = start + Duration::from_millis(500) * tick;
            let mut checks = 0;
            for (turn, last_push) in &mut streams {
                if schedule.check_at(turn, *last_push + IDLE, now) <= now {
                    *last_push = now;
                    checks += 1;
                }
                assert!(now - *last_push <= IDLE + Duration::from_secs(512));
            }
            assert_eq!(checks, u32::from(now >= start + IDLE), "tick {tick}");
        }
    }

    #[test]
    fn stream_holds_one_turn_at_a_time() {
        let schedule = CheckSchedule::new(10 * IDLE);
        let start = Instant::now();
        assert_eq!(schedule.check_at(&mut None, start, start), start);
        let mut turn = None;
        for pushes in 0..10 {
            let due = start + IDLE * pushes;
            assert_eq!(schedule.check_at(&mut turn, due, due), start + 10 * IDLE);
        }
        // A turn that has passed unused cannot be saved for later.
        let due = start + 11 * IDLE;
        assert_eq!(schedule.check_at(&mut turn, due, due), start + 20 * IDLE);
    }

    #[test]
    fn turns_that_are_too_far_away_are_not_taken() {
        let schedule = CheckSchedule::new(GAP);
        let start = Instant::now();
        let ask = |turn: &mut Option<Instant>, now| schedule.check_within(turn, start, now, GAP);
        let mut turns = [None; 3];
        let granted = turns.each_mut().map(|turn| ask(turn, start));
        assert_eq!(granted, [Some(start), Some(start + GAP), None]);
        assert_eq!(ask(&mut turns[1], start), Some(start + GAP));
        assert_eq!(ask(&mut turns[2], start + GAP), Some(start + 2 * GAP));
    }

    #[test]
    fn only_an_unexplained_mismatch_checks_all() {
        let stream_id = StreamId::new(7).unwrap();
        let at = |offset| Position {
            stream_id,
            epoch: 1,
            offset: Offset::new(offset),
        };
        for (cause, actual, checks_all) in [
            (Some(CheckCause::Periodic), Some(at(6)), true),
            (Some(CheckCause::Event), None, false),
            (None, None, true),
            (None, Some(at(4)), true),
            (None, Some(at(6)), false),
        ] {
            assert_eq!(
                must_check_all(cause, at(5), actual),
                checks_all,
                "{cause:?} {actual:?}"
            );
        }
    }
}
