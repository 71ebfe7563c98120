//! [`Retry`] decides when a failed call is retried, and on which replica.

use std::collections::BTreeMap;
use std::time::Duration;

use pyramid_protocol::pb::v1::{Effect, Reason, Refusal};
use pyramid_runtime::Backoff;
use tokio::time::Instant;

use crate::connection::ReplicaHandle;
use crate::replicas::leader_address;

/// The default backoff for reconnecting to a Writer.
const DEFAULT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));

/// How long a [`FailureReport`] replaces the message of later connection errors and redirects. This
/// covers one round in which the other replicas time out.
const REPORT_TTL: Duration = Duration::from_secs(30);

/// The retry state of one call.
///
/// The search for the leader runs in rounds of one attempt per usable replica, and backs off only
/// between rounds. A dead replica therefore delays nothing, and replicas that redirect to each
/// other cause no busy loop. The duration of a round counts towards its backoff, because a replica
/// holds calls during an election.
#[derive(Clone, Debug)]
pub struct Retry {
    backoff: Backoff,
    /// The start of the current round and the number of its failed attempts.
    round: Option<(Instant, usize)>,
    /// The address in the last redirect.
    leader: Option<String>,
    report: Option<FailureReport>,
    /// The addresses that the search has tried, and whether the last connection to each one failed.
    tried: BTreeMap<String, bool>,
}

/// The last refusal that explains why a round fails. It is from the leader, or from a replica that
/// knows no leader.
#[derive(Clone, Debug)]
struct FailureReport {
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
        Self {
            backoff,
            round: None,
            leader: None,
            report: None,
            tried: BTreeMap::new(),
        }
    }

    /// Starts over after a success.
    pub fn reset(&mut self) {
        self.backoff.reset();
        self.round = None;
        self.leader = None;
        self.report = None;
        self.tried.clear();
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
        self.update_report(writer.address(), refusal);
        if ReplicaHandle::should_fail_over(refusal) {
            let is_lost =
                refusal.reason() == Reason::Unavailable && refusal.effect() == Effect::Unknown;
            self.tried.insert(writer.address().to_owned(), is_lost);
        } else {
            self.tried.clear();
        }
        let advised = Duration::from_millis(refusal.retry_after_ms.into());
        let (started, attempts) = self.round.take().unwrap_or((writer.created_at(), 0));
        let replicas = writer.client().candidate_count();
        let is_search =
            replicas > 1 && ReplicaHandle::should_fail_over(refusal) && advised.is_zero();
        // A redirect is followed even at the end of a round.
        let attempts_max = replicas + usize::from(leader.is_some_and(|it| !it.is_empty()));
        if is_search && attempts + 1 < attempts_max {
            self.round = Some((started, attempts + 1));
            return None;
        }
        let delay = self.backoff.next_jittered(writer.client().entropy());
        Some(if is_search {
            delay.saturating_sub(started.elapsed())
        } else {
            // All refused clients get the same advice, so it must not replace the jitter.
            advised + delay
        })
    }

    fn update_report(&mut self, address: &str, refusal: &Refusal) {
        let report = || FailureReport {
            address: address.to_owned(),
            message: refusal.message.clone(),
            received_at: Instant::now(),
        };
        match leader_address(refusal) {
            Some("") => {
                self.leader = None;
                self.report = Some(report());
            }
            Some(leader) if self.leader.as_deref() == Some(leader) => {}
            Some(leader) => {
                self.leader = Some(leader.to_owned());
                self.report = None;
            }
            None if refusal.reason() != Reason::Unavailable => self.report = None,
            None if self.leader.as_deref() == Some(address) => self.report = Some(report()),
            None => {}
        }
    }

    /// Returns the refusal to show to the user. Most attempts end in a redirect or fail to connect,
    /// so this prefers the leader's own message, or a "no leader" message, which lists the
    /// unreachable replicas. After a connection error, it adds the addresses that were tried.
    #[must_use]
    pub fn final_error(&self, mut refusal: Refusal) -> Refusal {
        if let Some(report) = self.recent_report() {
            refusal.message.clone_from(&report.message);
        }
        if self.tried.values().any(|is_lost| *is_lost) {
            let tried: Vec<_> = self.tried.keys().map(String::as_str).collect();
            refusal.message = format!("{}; tried {}", refusal.message, tried.join(", "));
        }
        refusal
    }

    /// Returns the address of the replica whose message [`Retry::final_error`] substitutes, if any.
    pub(crate) fn explained_by(&self) -> Option<&str> {
        self.recent_report().map(|report| report.address.as_str())
    }

    fn recent_report(&self) -> Option<&FailureReport> {
        self.report
            .as_ref()
            .filter(|report| report.received_at.elapsed() < REPORT_TTL)
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1::refusal::Detail;

    use super::*;

    fn redirect(leader: &str) -> Refusal {
        Refusal::new(Reason::NotLeader, format!("leader={leader}"))
            .with_detail(Detail::LeaderAddress(leader.to_owned()))
    }

    #[test]
    fn redirect_does_not_hide_the_error_of_the_leader() {
        let unavailable = |message| Refusal::new(Reason::Unavailable, message);
        let mut retry = Retry::default();
        for (address, refusal, shown) in [
            ("b", redirect("a"), "leader=a"),
            ("a", unavailable("no store"), "no store"),
            ("c", unavailable("connection refused"), "no store"),
            ("b", redirect("a"), "no store"),
            ("b", redirect(""), "leader="),
            ("a", unavailable("connection refused"), "leader="),
            ("b", redirect("a"), "leader=a"),
            ("a", unavailable("no store"), "no store"),
            ("a", redirect("b"), "leader=b"),
        ] {
            retry.update_report(address, &refusal);
            assert_eq!(retry.final_error(refusal).message, shown);
        }
    }
}
