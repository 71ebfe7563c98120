//! [`Claims`]: decides when an accepted push is believed.
//!
//! A handler can respond with success although its transaction was rolled back. The next push
//! or position check finds that out. But a handler that does it every time would look caught up
//! in between. So a claim counts only after a query of the position in two cases: until the
//! application has stored its first record for this delivery, and after it has gone back. A restored
//! database passes each of those queries.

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
    /// Whether the last response has accepted records, and was believed without a query.
    pub(super) is_last_unchecked: bool,
    has_stored_records: bool,
    regression: Option<Regression>,
}

/// The application had an earlier position than it had claimed.
#[derive(Clone, Copy, Debug)]
struct Regression {
    /// The position that it had the last time.
    actual: Option<Position>,
    /// The highest offset that it has claimed.
    claimed: Offset,
}

impl Claims {
    /// Returns whether the claim that a push has led to `position` must be verified.
    pub(super) fn needs_verification(&self, pushed: &PushSummary, position: Position) -> bool {
        // An idle shard pushes a move without records every few seconds. Nothing is lost if that is
        // not stored, so it is not verified.
        let is_among_first = !self.has_stored_records && !pushed.is_move;
        pushed.base != Some(position) && (is_among_first || self.regression.is_some())
    }

    /// Records that the application has `actual` although it has claimed `claimed`. Returns whether
    /// it has gone back to the same position before.
    pub(super) fn record_regression(
        &mut self,
        claimed: Position,
        actual: Option<Position>,
    ) -> bool {
        let before = self.regression;
        let claimed = before.map_or(claimed.offset, |it| it.claimed.max(claimed.offset));
        self.regression = Some(Regression { actual, claimed });
        before.is_some_and(|it| it.actual == actual)
    }

    /// Records that a query or a mismatch has shown the application at `position`.
    pub(super) fn record_proof(&mut self, position: Position, has_records: bool) {
        self.has_stored_records |= has_records;
        self.regression.take_if(|it| position.offset >= it.claimed);
    }

    /// Records that the stream has nothing left to push. After a recovery, it may never reach the
    /// claimed offset again.
    pub(super) fn record_end_of_stream(&mut self) {
        self.regression = None;
    }

    pub(super) fn has_regression(&self) -> bool {
        self.regression.is_some()
    }
}
