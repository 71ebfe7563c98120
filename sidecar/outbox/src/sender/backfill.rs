//! Takes the steps of a captured table's backfill.

use tokio::time::Instant;

use super::Sender;
use super::target::Position;
use crate::backfill::CaptureState;
use crate::database::Chain;
use crate::poller::StreamPoll;
use crate::problem::Problem;
use crate::shared::Route;

impl Sender<'_> {
    /// Takes a step if one is due, and returns whether it may have formed batches. A failure of the step
    /// does not keep live changes from being sent.
    pub(super) async fn backfill(
        &mut self,
        route: &Route,
        polled: &StreamPoll,
        cursor: &str,
    ) -> Result<bool, Problem> {
        let state = polled.capture;
        if state.is_none_or(|it| it == CaptureState::Live) {
            self.backfill_failure = None;
        }
        let started_at = Instant::now();
        if !self
            .pacer
            .is_due(state, polled.state.role, cursor, started_at)
        {
            return Ok(false);
        }
        let Position::At(cursor) = self.target.position_to_send(route).await? else {
            return Ok(false);
        };
        let history = self.target.history();
        // A step must know whether the stream has erasures.
        let newest = self.target.sighting().map_or("", |it| it.newest.as_str());
        if (polled.state.erasures).needs_check(newest, &history.target, history.epoch) {
            return Ok(false);
        }
        let chain = Chain {
            stream: self.stream.as_str(),
            database_id: &polled.database_id,
            target: &history.target,
            epoch: history.epoch,
        };
        let result = self.shared.database.backfill(chain, &cursor).await;
        let step = result.as_ref().ok().copied();
        self.pacer.step_ended(step, started_at, Instant::now());
        self.backfill_failure = result.err().map(|problem| Problem {
            message: format!("a step of the backfill has failed: {}", problem.message),
            ..problem
        });
        Ok(step.is_some_and(|it| it.last_number.is_some()))
    }
}
