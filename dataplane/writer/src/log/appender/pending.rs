//! Who waits for an entry, and what is told to them.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::{Answer, Append, Failure, SessionStream};
use crate::log::admission::Permit;
use crate::log::raft::ProposeError;
use crate::state::entry::LogId;
use crate::state::{Applied, Outcome};

/// An append that waits for its answer. Whatever becomes of it, it is answered here.
pub(super) struct Pending {
    session: SessionStream,
    answer: oneshot::Sender<Answer>,
    /// Given back just before the answer leaves, so that the next append finds the room.
    permit: Permit,
}

pub(super) fn failure(error: &ProposeError) -> Failure {
    match error {
        ProposeError::NotProposed => Failure::NotLeader,
        ProposeError::Unknown => Failure::Unknown,
    }
}

pub(super) fn answer_appends(
    pending: Vec<Pending>,
    result: Result<(LogId, Arc<Applied>), ProposeError>,
) {
    match result {
        Ok((_, applied)) if applied.voided => {
            for append in pending {
                append.answer(Err(Failure::Dropped));
            }
        }
        Ok((_, applied)) => {
            let outcomes = &applied.outcomes;
            assert_eq!(outcomes.len(), pending.len(), "one outcome for each append of the entry");
            for (append, outcome) in pending.into_iter().zip(outcomes) {
                append.answer(Ok(*outcome));
            }
        }
        Err(error) => {
            for append in pending {
                append.answer(Err(failure(&error)));
            }
        }
    }
}

impl From<Append> for Pending {
    fn from(append: Append) -> Self {
        let Append { session, answer, permit, .. } = append;
        Self { session, answer, permit }
    }
}

impl Pending {
    pub(super) fn answer(self, result: Answer) {
        if !matches!(result, Ok(Outcome::Appended(_) | Outcome::Duplicate(_))) {
            self.session.break_off();
        }
        drop(self.permit);
        if self.answer.send(result).is_err() {
            // The session ended and does not wait any more; its append stands all the same.
            tracing::trace!("nobody waits for the answer to an append");
        }
    }
}
