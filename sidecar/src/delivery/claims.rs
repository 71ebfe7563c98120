//! [`Claims`]: decides when an accepted push is believed.
//!
//! A handler can respond with success although its transaction was rolled back. The next push
//! normally finds that out at no cost. But after the last record there is none for a while, and a
//! handler that does it every time would always look caught up. So a claim is verified with a query
//! of the position in two cases: until the application has stored its first record for this delivery,
//! and after it has gone back. A restored database passes each of those queries.

use std::time::Duration;

use pyramid_protocol::{Offset, Position};

use crate::application::negotiation::PushSummary;

/// A response that accepts a push, and has not been verified.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) pushed: PushSummary,
    /// The position that the application claims to have stored.
    pub(super) position: Position,
    pub(super) took: Duration,
}

/// What one delivery knows about the claims of its application.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// No record is pushed until this one is settled.
    pub(super) pending: Option<Claim>,
    has_stored_records: bool,
    setback: Option<Setback>,
}

/// The application had an earlier position than it had claimed.
#[derive(Clone, Copy, Debug)]
struct Setback {
    /// The position that it had the last time.
    actual: Option<Position>,
    /// The highest offset that it has claimed.
    claimed: Offset,
}

impl Claims {
    /// Returns whether the claim that a push has led to `position` must be verified.
    pub(super) fn doubts(&self, pushed: &PushSummary, position: Position) -> bool {
        // An idle shard moves every few seconds, and nothing is lost if it does not.
        let is_among_first = !self.has_stored_records && !pushed.is_move;
        pushed.base != Some(position) && (is_among_first || self.setback.is_some())
    }

    /// Records that the application has `actual` although it has claimed `claimed`. Returns whether
    /// it has gone back to the same position before.
    pub(super) fn record_setback(&mut self, claimed: Position, actual: Option<Position>) -> bool {
        let before = self.setback;
        let claimed = before.map_or(claimed.offset, |it| it.claimed.max(claimed.offset));
        self.setback = Some(Setback { actual, claimed });
        before.is_some_and(|it| it.actual == actual)
    }

    /// Records that a query or a mismatch has shown the application at `position`.
    pub(super) fn record_proof(&mut self, position: Position, has_records: bool) {
        self.has_stored_records |= has_records;
        self.setback.take_if(|it| position.offset >= it.claimed);
    }

    /// Records that the stream has nothing left to push. After a recovery, it may never reach the
    /// claimed offset again.
    pub(super) fn record_end_of_stream(&mut self) {
        self.setback = None;
    }

    pub(super) fn has_setback(&self) -> bool {
        self.setback.is_some()
    }
}
