//! [`Retry`] decides when a failed call is retried, and on which replica.

use std::time::Duration;

use pyramid_protocol::Backoff;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use tokio::time::Instant;

use crate::connection::ReplicaHandle;
use crate::replicas::leader_address;

/// The default backoff for reconnecting to a Writer.
const DEFAULT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));

/// How long a "no leader" report replaces the message of later connection errors. This covers one
/// round in which the other replicas time out.
const NO_LEADER_REPORT_TTL: Duration = Duration::from_secs(30);

/// The retry state of one call.
///
/// The search for the leader runs in rounds of one attempt per known replica, and backs off only
/// between rounds. A dead replica therefore delays nothing, and replicas that redirect to each
/// other cause no busy loop. The duration of a round counts towards its backoff, because a replica
/// holds calls during an election.
#[derive(Clone, Debug)]
pub struct Retry {
    backoff: Backoff,
    /// The start of the current round and the number of its failed attempts.
    round: Option<(Instant, usize)>,
    no_leader: Option<NoLeaderReport>,
}

/// The last refusal from a replica that knows no leader.
#[derive(Clone, Debug)]
struct NoLeaderReport {
    address: String,
    message: String,
    received_at: Instant,
}

impl Default for Retry {
    fn default() -> Self {
        Self::new(DEFAULT_BACKOFF)
    }
}

impl Retry {
    /// Creates the state of a call that has not failed yet.
    #[must_use]
    pub fn new(backoff: Backoff) -> Self {
        Self { backoff, round: None, no_leader: None }
    }

    /// Starts over after a success.
    pub fn reset(&mut self) {
        self.backoff.reset();
        (self.round, self.no_leader) = (None, None);
    }

    /// Returns whether the call has backed off since its last success.
    #[must_use]
    pub fn has_backed_off(&self) -> bool {
        self.backoff.failures() > 0
    }

    /// Records a failed attempt and reports it with [`ReplicaHandle::report_failure`]. Returns the
    /// delay before the next attempt, or `None` if the search for the leader continues at once.
    #[must_use]
    pub fn record_failure(
        &mut self,
        writer: &ReplicaHandle,
        refusal: &Refusal,
    ) -> Option<Duration> {
        writer.report_failure(refusal);
        let leader = leader_address(refusal);
        if leader == Some("") {
            self.no_leader = Some(NoLeaderReport {
                address: writer.address().to_owned(),
                message: refusal.message.clone(),
                received_at: Instant::now(),
            });
        } else if refusal.reason() != Reason::Unavailable {
            self.no_leader = None;
        }
        let advised = Duration::from_millis(refusal.retry_after_ms.into());
        let (started, attempts) = self.round.take().unwrap_or((writer.created_at(), 0));
        let replicas = writer.client().replica_count();
        let is_search =
            replicas > 1 && ReplicaHandle::should_fail_over(refusal) && advised.is_zero();
        // A redirect is followed even at the end of a round.
        let attempts_max = replicas + usize::from(leader.is_some_and(|it| !it.is_empty()));
        if is_search && attempts + 1 < attempts_max {
            self.round = Some((started, attempts + 1));
            return None;
        }
        let delay = self.backoff.next_jittered(writer.client().entropy());
        Some(if is_search { delay.saturating_sub(started.elapsed()) } else { delay.max(advised) })
    }

    /// Returns the refusal to show to the user. Without a quorum, most attempts fail to connect, so
    /// this prefers a recent "no leader" message, which lists the unreachable replicas.
    #[must_use]
    pub fn final_error(&self, refusal: Refusal) -> Refusal {
        match self.recent_report() {
            Some(report) => Refusal { message: report.message.clone(), ..refusal },
            None => refusal,
        }
    }

    /// Returns the address of the replica whose message [`Retry::final_error`] substitutes, if any.
    pub(crate) fn explained_by(&self) -> Option<&str> {
        self.recent_report().map(|report| report.address.as_str())
    }

    fn recent_report(&self) -> Option<&NoLeaderReport> {
        self.no_leader.as_ref().filter(|report| report.received_at.elapsed() < NO_LEADER_REPORT_TTL)
    }
}
