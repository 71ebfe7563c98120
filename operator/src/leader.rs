//! Leader election among operator replicas, based on a Kubernetes Lease.
//!
//! The Lease `pyramid-operator` is only updated with the `resourceVersion` that was read, so
//! exactly one of several concurrent candidates acquires it. The same write sets the holder and
//! increments `leaseTransitions`. The creation time of the Lease and that counter form the term,
//! which is a fencing token: every leader has a higher term than its predecessors and sends it with
//! each request to a Writer, and Writers refuse lower terms.
//!
//! A leader that fails to renew for two thirds of the lease duration, by its own clock, considers
//! the lease lost and exits. A candidate waits until it has observed the lease unchanged for the
//! whole duration, also by its own clock. Clocks of different machines are never compared. If the
//! Lease is deleted, the leader loses it, and candidates that have seen it wait as if it still
//! existed.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kube::Api;
use kube::api::PostParams;
use pyramid_protocol::OperatorTerm;
use pyramid_runtime::Clock;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::kubernetes::{FIELD_MANAGER, error_message};

/// The name of the Lease object.
pub const LEASE_NAME: &str = "pyramid-operator";
/// How many times the lease is polled or renewed per lease duration.
const POLLS_PER_LEASE: u32 = 7;
/// One renewal attempt may take at most this fraction of the renewal deadline.
const ATTEMPTS_PER_DEADLINE: u32 = 3;
/// The timeout for releasing the lease at shutdown.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The lease was lost. The process must stop acting as leader immediately.
#[derive(Debug, thiserror::Error)]
pub enum LeadershipLost {
    /// Another replica holds the lease.
    #[error("{holder:?} holds the lease {LEASE_NAME}")]
    Taken {
        /// The identity of the new holder.
        holder: String,
    },
    /// The Lease was deleted; another candidate will recreate it.
    #[error("the lease {LEASE_NAME} was deleted")]
    Deleted,
    /// The renewal deadline has passed, so another replica may acquire the lease at any moment.
    #[error("the lease {LEASE_NAME} was not renewed for {} s: {cause}", .after.as_secs())]
    Expired {
        /// The time since the last successful renewal.
        after: Duration,
        /// The last error from the API server, or a note that it did not respond.
        cause: String,
    },
}

/// A participant in the election.
pub struct ElectionCandidate {
    /// The Lease API of the operator's namespace.
    pub leases: Api<Lease>,
    /// The holder identity, which must be unique across all processes, past and present.
    pub identity: String,
    /// The lease duration. The Lease stores it in whole seconds.
    pub duration: Duration,
    /// The source of the timestamps in the Lease, which are informational only.
    pub clock: Arc<dyn Clock>,
}

/// A held lease. Dropping it does not release the lease, which then expires on its own.
pub struct Leadership {
    candidate: ElectionCandidate,
    lease: Lease,
    /// When the last successful renewal request was sent.
    renewed_at: Instant,
}

impl ElectionCandidate {
    fn poll_interval(&self) -> Duration {
        self.duration / POLLS_PER_LEASE
    }

    /// Waits until the lease is acquired. Returns `None` on `shutdown`.
    pub async fn acquire(self, shutdown: &CancellationToken) -> Option<Leadership> {
        let mut observation = None;
        loop {
            let started = Instant::now();
            match timeout(self.duration, self.try_acquire(&mut observation)).await {
                Ok(Ok(Some(held))) => {
                    return Some(Leadership {
                        candidate: self,
                        lease: held,
                        renewed_at: started,
                    });
                }
                Ok(Ok(None)) => {}
                Ok(Err(error)) => {
                    tracing::warn!(
                        "reading lease {LEASE_NAME} failed, retrying: {}",
                        error_message(&error)
                    );
                }
                Err(_elapsed) => tracing::warn!("reading lease {LEASE_NAME} timed out, retrying"),
            }
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return None,
                () = sleep(self.poll_interval()) => {}
            }
        }
    }

    /// Reads the lease and acquires it if it is free.
    async fn try_acquire(
        &self,
        observation: &mut Option<LeaseObservation>,
    ) -> Result<Option<Lease>, kube::Error> {
        let lease = self.leases.get_opt(LEASE_NAME).await?;
        let version = lease
            .as_ref()
            .and_then(|lease| lease.metadata.resource_version.clone());
        let before = observation.take();
        let since = match &before {
            Some(before) if before.version == version => before.since,
            Some(_) | None => Instant::now(),
        };
        // A deleted lease still counts: its holder may not have noticed yet, and its transition
        // count is already in use.
        let last = lease.clone().or(before.and_then(|before| before.last));
        let decision = decide(last.as_ref(), &self.identity, since.elapsed());
        *observation = Some(LeaseObservation {
            version,
            since,
            last,
        });
        let taken = match (decision, lease) {
            (ElectionAction::Wait, _) => return Ok(None),
            (ElectionAction::Acquire { transitions }, Some(lease)) => {
                let spec = self.spec(transitions, None);
                let lease = Lease {
                    spec: Some(spec),
                    ..lease
                };
                self.leases
                    .replace(LEASE_NAME, &PostParams::default(), &lease)
                    .await
            }
            (ElectionAction::Acquire { transitions }, None) => {
                let metadata = ObjectMeta {
                    name: Some(LEASE_NAME.to_owned()),
                    ..ObjectMeta::default()
                };
                let lease = Lease {
                    metadata,
                    spec: Some(self.spec(transitions, None)),
                };
                let params = PostParams {
                    field_manager: Some(FIELD_MANAGER.to_owned()),
                    ..PostParams::default()
                };
                self.leases.create(&params, &lease).await
            }
        };
        match taken {
            Ok(lease) => Ok(Some(lease)),
            // Another candidate won the race.
            Err(kube::Error::Api(status)) if status.is_conflict() || status.is_already_exists() => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    fn spec(&self, transitions: i32, acquired: Option<MicroTime>) -> LeaseSpec {
        let now = self.now();
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: Some(
                i32::try_from(self.duration.as_secs()).unwrap_or(i32::MAX),
            ),
            acquire_time: Some(acquired.unwrap_or_else(|| now.clone())),
            renew_time: Some(now),
            lease_transitions: Some(transitions),
            ..LeaseSpec::default()
        }
    }

    /// Returns the current time in the microsecond format that the API server requires.
    fn now(&self) -> MicroTime {
        let ms = i64::try_from(self.clock.wall_ms()).unwrap_or(i64::MAX);
        MicroTime(jiff::Timestamp::from_millisecond(ms).unwrap_or_default())
    }
}

impl Leadership {
    /// Returns the number of times that the lease has been acquired.
    pub fn transitions(&self) -> u32 {
        let transitions = self
            .lease
            .spec
            .as_ref()
            .and_then(|spec| spec.lease_transitions);
        u32::try_from(transitions.unwrap_or(0)).unwrap_or(0)
    }

    /// Returns the fencing token, which is higher than that of every previous leader.
    pub fn term(&self) -> OperatorTerm {
        let created = self.lease.metadata.creation_timestamp.as_ref();
        let created_s = created.map_or(0, |time| time.0.as_second());
        OperatorTerm::from_lease(u32::try_from(created_s).unwrap_or(0), self.transitions())
    }

    /// Renews the lease until it is lost. Drop the future to stop renewing.
    pub async fn renew_until_lost(&mut self) -> LeadershipLost {
        let deadline = self.candidate.duration * 2 / 3;
        let mut last = None;
        loop {
            sleep(
                self.candidate
                    .poll_interval()
                    .min(deadline.saturating_sub(self.renewed_at.elapsed())),
            )
            .await;
            let remaining = deadline.saturating_sub(self.renewed_at.elapsed());
            if remaining.is_zero() {
                let no_response = || "the API server is not responding".to_owned();
                let cause = last.unwrap_or_else(no_response);
                return LeadershipLost::Expired {
                    after: self.renewed_at.elapsed(),
                    cause,
                };
            }
            let started = Instant::now();
            // The client's own retries outlast the lease, and a lost request would hang forever.
            // The timeout leaves time for another attempt.
            match timeout(
                remaining.min(deadline / ATTEMPTS_PER_DEADLINE),
                self.renew(),
            )
            .await
            {
                Ok(Ok(RenewOutcome::Held(lease))) => {
                    self.lease = *lease;
                    self.renewed_at = started;
                    last = None;
                }
                Ok(Ok(RenewOutcome::Taken { holder })) => return LeadershipLost::Taken { holder },
                Ok(Err(kube::Error::Api(status))) if status.is_not_found() => {
                    return LeadershipLost::Deleted;
                }
                Ok(Err(error)) => {
                    let cause = error_message(&error);
                    tracing::warn!("renewing lease {LEASE_NAME} failed, retrying: {cause}");
                    last = Some(cause);
                }
                Err(_elapsed) => {}
            }
        }
    }

    async fn renew(&self) -> Result<RenewOutcome, kube::Error> {
        let ElectionCandidate {
            leases, identity, ..
        } = &self.candidate;
        let renewed = self.renewed_lease(&self.lease);
        match leases
            .replace(LEASE_NAME, &PostParams::default(), &renewed)
            .await
        {
            Ok(lease) => return Ok(RenewOutcome::Held(Box::new(lease))),
            Err(kube::Error::Api(status)) if status.is_conflict() => {}
            Err(error) => return Err(error),
        }
        // Either another client modified the lease, or the response to our last write was lost.
        let current = leases.get(LEASE_NAME).await?;
        let holder = current
            .spec
            .as_ref()
            .and_then(|spec| spec.holder_identity.clone());
        if holder.as_deref() != Some(identity) {
            return Ok(RenewOutcome::Taken {
                holder: holder.unwrap_or_default(),
            });
        }
        let renewed = self.renewed_lease(&current);
        let lease = leases
            .replace(LEASE_NAME, &PostParams::default(), &renewed)
            .await?;
        Ok(RenewOutcome::Held(Box::new(lease)))
    }

    fn renewed_lease(&self, lease: &Lease) -> Lease {
        let held = self.lease.spec.as_ref();
        let transitions = held.and_then(|spec| spec.lease_transitions).unwrap_or(0);
        let acquired = held.and_then(|spec| spec.acquire_time.clone());
        Lease {
            spec: Some(self.candidate.spec(transitions, acquired)),
            ..lease.clone()
        }
    }

    /// Releases the lease so that the next leader does not have to wait for it to expire. Call this
    /// only after all leader tasks have stopped.
    pub async fn release(self) {
        let mut lease = self.renewed_lease(&self.lease);
        if let Some(spec) = &mut lease.spec {
            spec.holder_identity = None;
            spec.acquire_time = None;
        }
        let params = PostParams::default();
        let released = self.candidate.leases.replace(LEASE_NAME, &params, &lease);
        match timeout(RELEASE_TIMEOUT, released).await {
            Ok(Ok(_)) => tracing::info!("released lease {LEASE_NAME}"),
            Ok(Err(error)) => {
                tracing::warn!(
                    "releasing lease {LEASE_NAME} failed, leaving it to expire: {}",
                    error_message(&error)
                );
            }
            Err(_elapsed) => {
                tracing::warn!("releasing lease {LEASE_NAME} timed out, leaving it to expire");
            }
        }
    }
}

/// The last observed state of the lease, and when that state was first observed.
struct LeaseObservation {
    /// The resource version, or `None` if the Lease does not exist.
    version: Option<String>,
    since: Instant,
    /// The most recent copy of the Lease, which is kept after a deletion.
    last: Option<Lease>,
}

enum RenewOutcome {
    Held(Box<Lease>),
    Taken { holder: String },
}

/// A candidate's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ElectionAction {
    /// Another replica holds the lease.
    Wait,
    /// Acquire the lease with this transition count.
    Acquire { transitions: i32 },
}

/// Decides whether to acquire a lease that has been observed `unchanged` for the given time.
fn decide(lease: Option<&Lease>, identity: &str, unchanged: Duration) -> ElectionAction {
    let Some(spec) = lease.and_then(|lease| lease.spec.as_ref()) else {
        return ElectionAction::Acquire { transitions: 1 };
    };
    let LeaseSpec {
        holder_identity,
        lease_duration_seconds,
        lease_transitions,
        ..
    } = spec;
    let holder = holder_identity.as_deref().unwrap_or_default();
    let duration = u64::try_from(lease_duration_seconds.unwrap_or(0)).unwrap_or(0);
    // The lease names this candidate if the response to its earlier write was lost. That starts a
    // new term, because the age of that write is unknown.
    let is_free =
        holder.is_empty() || holder == identity || unchanged >= Duration::from_secs(duration);
    if is_free {
        ElectionAction::Acquire {
            transitions: lease_transitions.unwrap_or(0).saturating_add(1),
        }
    } else {
        ElectionAction::Wait
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::io;
    use std::sync::Mutex;

    use http::{Request, Response};
    use kube::client::Body;
    use pyramid_runtime::SystemClock;
    use serde_json::{Value, json};
    use tokio::task::JoinSet;

    use super::*;

    /// The lease duration, chosen so that every fraction that the election uses is a whole number
    /// of seconds.
    const LEASE_DURATION: Duration = Duration::from_secs(63);
    const POLL_INTERVAL: Duration = Duration::from_secs(9);
    /// A leader that fails to renew for this long loses the lease.
    const DEADLINE_SECONDS: u64 = 42;
    /// A wait that is long enough for a candidate to take over a lease that is not renewed.
    const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(130);

    const FORBIDDEN_MESSAGE: &str = "leases.coordination.k8s.io \"pyramid-operator\" is forbidden";

    /// A fake API server that stores at most one Lease.
    #[derive(Clone, Default)]
    struct LeaseServer(Arc<Mutex<LeaseServerState>>);

    #[derive(Default)]
    struct LeaseServerState {
        lease: Option<Lease>,
        /// The latest resource version. Versions are never reused.
        version: u64,
    }

    impl LeaseServer {
        fn lease(&self) -> Option<Lease> {
            self.0.lock().unwrap().lease.clone()
        }

        /// Returns the holder and the transition count.
        fn holder(&self) -> (String, i32) {
            let spec = self.lease().unwrap().spec.unwrap();
            (
                spec.holder_identity.unwrap(),
                spec.lease_transitions.unwrap(),
            )
        }

        /// Creates or replaces the lease if its resource version is current.
        fn write(&self, mut lease: Lease) -> Result<Lease, &'static str> {
            let mut state = self.0.lock().unwrap();
            let current = state
                .lease
                .as_ref()
                .and_then(|lease| lease.metadata.resource_version.clone());
            let read = &mut lease.metadata.resource_version;
            if *read != current {
                return Err(if read.is_none() {
                    "AlreadyExists"
                } else {
                    "Conflict"
                });
            }
            state.version += 1;
            *read = Some(state.version.to_string());
            state.lease = Some(lease.clone());
            Ok(lease)
        }

        /// Modifies the lease as another client would.
        fn change(&self, change: impl FnOnce(&mut Lease)) {
            let mut lease = self.lease().unwrap();
            change(&mut lease);
            self.write(lease).unwrap();
        }

        fn delete(&self) {
            self.0.lock().unwrap().lease = None;
        }

        /// Handles a write, or a read if `written` is `None`. Returns the status code and the body.
        fn response(&self, written: Option<Lease>) -> (u16, Value) {
            let response = match written {
                Some(lease) => self.write(lease).map_err(|reason| (409, reason)),
                None => self.lease().ok_or((404, "NotFound")),
            };
            match response {
                Ok(lease) => (200, serde_json::to_value(lease).unwrap()),
                Err((code, reason)) => (code, json!({"reason": reason, "code": code})),
            }
        }
    }

    #[derive(Clone, Copy, Debug, Default, PartialEq)]
    enum ConnectionFault {
        #[default]
        None,
        /// No request gets a response.
        Unresponsive,
        /// Every request is refused.
        Forbidden,
        /// The next write does not reach the server.
        LostWrite,
        /// The next write is applied, but its response is lost.
        LostResponse,
    }

    /// One candidate's connection to the server. Clones share the injected fault.
    #[derive(Clone)]
    struct FaultyConnection {
        server: LeaseServer,
        fault: Arc<Mutex<ConnectionFault>>,
    }

    impl FaultyConnection {
        fn new(server: &LeaseServer) -> Self {
            Self {
                server: server.clone(),
                fault: Arc::default(),
            }
        }

        fn set_fault(&self, fault: ConnectionFault) {
            *self.fault.lock().unwrap() = fault;
        }

        fn next_fault(&self, is_write: bool) -> ConnectionFault {
            let mut fault = self.fault.lock().unwrap();
            match *fault {
                ConnectionFault::None
                | ConnectionFault::Unresponsive
                | ConnectionFault::Forbidden => *fault,
                ConnectionFault::LostWrite | ConnectionFault::LostResponse if is_write => {
                    std::mem::take(&mut *fault)
                }
                ConnectionFault::LostWrite | ConnectionFault::LostResponse => ConnectionFault::None,
            }
        }

        async fn send(
            &self,
            request: Request<Body>,
        ) -> Result<Response<Body>, Box<dyn std::error::Error + Send + Sync>> {
            let bytes = request.into_body().collect_bytes().await?;
            let written = if bytes.is_empty() {
                None
            } else {
                Some(serde_json::from_slice(&bytes)?)
            };
            let (code, response) = match self.next_fault(written.is_some()) {
                ConnectionFault::None => self.server.response(written),
                ConnectionFault::Unresponsive | ConnectionFault::LostWrite => pending().await,
                ConnectionFault::Forbidden => (
                    403,
                    json!({"reason": "Forbidden", "code": 403, "message": FORBIDDEN_MESSAGE}),
                ),
                ConnectionFault::LostResponse => {
                    self.server.response(written);
                    return Err(io::Error::from(io::ErrorKind::ConnectionReset).into());
                }
            };
            Ok(Response::builder()
                .status(code)
                .body(Body::from(serde_json::to_vec(&response)?))?)
        }

        fn candidate(&self, identity: &str) -> ElectionCandidate {
            let connection = self.clone();
            let service = tower::service_fn(move |request| {
                let connection = connection.clone();
                async move { connection.send(request).await }
            });
            let client = kube::Client::new(service, "pyramid-system");
            ElectionCandidate {
                leases: Api::namespaced(client, "pyramid-system"),
                identity: identity.to_owned(),
                duration: LEASE_DURATION,
                clock: Arc::new(SystemClock),
            }
        }

        /// Waits until this candidate is the leader.
        async fn acquire(&self, identity: &str) -> Leadership {
            self.candidate(identity)
                .acquire(&CancellationToken::new())
                .await
                .unwrap()
        }
    }

    /// Spawns one task per candidate, which finishes when that candidate becomes the leader.
    fn candidates(server: &LeaseServer, identities: &[&'static str]) -> JoinSet<Leadership> {
        let mut tasks = JoinSet::new();
        for identity in identities.iter().copied() {
            let connection = FaultyConnection::new(server);
            tasks.spawn(async move { connection.acquire(identity).await });
        }
        tasks
    }

    async fn next(candidates: &mut JoinSet<Leadership>) -> Leadership {
        candidates.join_next().await.unwrap().unwrap()
    }

    /// Asserts that the leader holds the lease for the given time.
    async fn assert_keeps_lease(leadership: &mut Leadership, time: Duration) {
        let lost = timeout(time, leadership.renew_until_lost()).await;
        assert!(lost.is_err(), "lost: {}", lost.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn one_leader_at_a_time_with_increasing_terms() {
        let server = LeaseServer::default();
        let mut waiting = candidates(&server, &["a", "b", "c"]);
        let mut leader = next(&mut waiting).await;
        for transitions in 1..=3 {
            let identity = leader.candidate.identity.clone();
            assert_eq!(server.holder(), (identity, transitions));
            assert_keeps_lease(&mut leader, TAKEOVER_TIMEOUT).await;
            assert!(
                waiting.try_join_next().is_none(),
                "two leaders at the same time"
            );
            if transitions < 3 {
                let stopped = Instant::now();
                let successor = next(&mut waiting).await;
                // The last renewal and the last poll each happened up to one period earlier.
                let waited = stopped.elapsed();
                let expected = LEASE_DURATION - POLL_INTERVAL..=LEASE_DURATION + 2 * POLL_INTERVAL;
                assert!(expected.contains(&waited), "{waited:?}");
                assert!(successor.term() > leader.term());
                leader = successor;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn partitioned_leader_stops_before_successor_starts() {
        let server = LeaseServer::default();
        let connection = FaultyConnection::new(&server);
        let mut first = connection.acquire("a").await;
        let mut waiting = candidates(&server, &["b"]);
        assert_keeps_lease(&mut first, TAKEOVER_TIMEOUT).await;
        connection.set_fault(ConnectionFault::Unresponsive);
        let lost = first.renew_until_lost().await;
        let LeadershipLost::Expired { after, cause } = lost else {
            panic!("{lost}")
        };
        assert_eq!(after.as_secs(), DEADLINE_SECONDS);
        assert_eq!(cause, "the API server is not responding");
        assert!(
            waiting.try_join_next().is_none(),
            "two leaders at the same time"
        );
        next(&mut waiting).await;
        assert_eq!(server.holder(), ("b".to_owned(), 2));

        // After reconnecting, the old leader still reports the loss, and its writes are refused.
        connection.set_fault(ConnectionFault::None);
        let lost = first.renew_until_lost().await;
        assert!(matches!(lost, LeadershipLost::Expired { .. }), "{lost}");
        let before = server.lease();
        first.release().await;
        assert_eq!(server.lease(), before);
    }

    #[tokio::test(start_paused = true)]
    async fn leader_without_permission_stops_with_the_cause() {
        let connection = FaultyConnection::new(&LeaseServer::default());
        let mut leadership = connection.acquire("a").await;
        assert_keeps_lease(&mut leadership, TAKEOVER_TIMEOUT).await;
        connection.set_fault(ConnectionFault::Forbidden);
        let lost = leadership.renew_until_lost().await;
        let LeadershipLost::Expired { after, cause } = lost else {
            panic!("{lost}")
        };
        assert_eq!(
            (after.as_secs(), cause.as_str()),
            (DEADLINE_SECONDS, FORBIDDEN_MESSAGE)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn leadership_survives_one_lost_request_or_response() {
        let server = LeaseServer::default();
        let connection = FaultyConnection::new(&server);
        let mut leadership = connection.acquire("a").await;
        for fault in [ConnectionFault::LostWrite, ConnectionFault::LostResponse] {
            connection.set_fault(fault);
            assert_keeps_lease(&mut leadership, TAKEOVER_TIMEOUT).await;
            assert_eq!(
                connection.next_fault(true),
                ConnectionFault::None,
                "{fault:?} was not triggered"
            );
            assert_eq!(server.holder(), ("a".to_owned(), 1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn candidate_reacquires_lease_after_lost_response() {
        let server = LeaseServer::default();
        let connection = FaultyConnection::new(&server);
        connection.set_fault(ConnectionFault::LostResponse);
        let start = Instant::now();
        let leadership = connection.acquire("a").await;
        assert_eq!(start.elapsed().as_secs(), POLL_INTERVAL.as_secs());
        assert_eq!(
            (leadership.transitions(), server.holder()),
            (2, ("a".to_owned(), 2))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn external_update_only_matters_if_holder_changes() {
        let server = LeaseServer::default();
        let mut leadership = FaultyConnection::new(&server).acquire("a").await;
        let labels = Some([("changed".to_owned(), "by-hand".to_owned())].into());
        server.change(|lease| lease.metadata.labels.clone_from(&labels));
        assert_keeps_lease(&mut leadership, TAKEOVER_TIMEOUT).await;
        assert_eq!(server.lease().unwrap().metadata.labels, labels);
        assert_eq!(server.holder(), ("a".to_owned(), 1));

        server.change(|lease| lease.spec.as_mut().unwrap().holder_identity = Some("b".to_owned()));
        let lost = leadership.renew_until_lost().await;
        assert!(
            matches!(&lost, LeadershipLost::Taken { holder } if holder == "b"),
            "{lost}"
        );
        assert_eq!(server.holder(), ("b".to_owned(), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn deleted_lease_is_lost_and_candidates_await_expiry() {
        let server = LeaseServer::default();
        let mut first = FaultyConnection::new(&server).acquire("a").await;
        let mut waiting = candidates(&server, &["b"]);
        assert_keeps_lease(&mut first, TAKEOVER_TIMEOUT).await;
        let deleted = Instant::now();
        server.delete();
        let lost = first.renew_until_lost().await;
        assert!(matches!(lost, LeadershipLost::Deleted), "{lost}");
        assert_eq!(deleted.elapsed().as_secs(), POLL_INTERVAL.as_secs());
        let second = next(&mut waiting).await;
        let waited = deleted.elapsed();
        assert!(
            (LEASE_DURATION..=LEASE_DURATION + 2 * POLL_INTERVAL).contains(&waited),
            "{waited:?}"
        );
        assert_eq!(server.holder(), ("b".to_owned(), 2));
        assert!(
            second.term() > first.term(),
            "Writers would still accept the old leader"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn released_lease_is_acquired_at_next_poll() {
        let server = LeaseServer::default();
        let first = FaultyConnection::new(&server).acquire("a").await;
        let mut waiting = candidates(&server, &["b"]);
        sleep(POLL_INTERVAL / 3).await;
        let released = Instant::now();
        first.release().await;
        next(&mut waiting).await;
        assert!(
            released.elapsed() < POLL_INTERVAL,
            "{:?}",
            released.elapsed()
        );
        assert_eq!(server.holder(), ("b".to_owned(), 2));
    }

    #[tokio::test(start_paused = true)]
    async fn candidate_waits_until_shutdown() {
        let server = LeaseServer::default();
        let mut first = FaultyConnection::new(&server).acquire("a").await;
        let candidate = FaultyConnection::new(&server).candidate("b");
        let shutdown = CancellationToken::new();
        let stopped = shutdown.clone();
        let mut waiting = JoinSet::new();
        waiting.spawn(async move { candidate.acquire(&stopped).await.is_some() });
        assert_keeps_lease(&mut first, TAKEOVER_TIMEOUT).await;
        assert!(waiting.try_join_next().is_none());
        shutdown.cancel();
        assert!(!waiting.join_next().await.unwrap().unwrap());
        assert_eq!(server.holder(), ("a".to_owned(), 1));
    }

    fn lease(holder: Option<&str>, transitions: Option<i32>) -> Lease {
        let spec = LeaseSpec {
            holder_identity: holder.map(str::to_owned),
            lease_duration_seconds: Some(15),
            lease_transitions: transitions,
            ..LeaseSpec::default()
        };
        Lease {
            spec: Some(spec),
            ..Lease::default()
        }
    }

    #[test]
    fn lease_is_acquired_after_full_duration_unchanged() {
        let held = lease(Some("other"), Some(4));
        let at = |ms| decide(Some(&held), "me", Duration::from_millis(ms));
        assert_eq!(at(0), ElectionAction::Wait);
        assert_eq!(at(14_999), ElectionAction::Wait);
        assert_eq!(at(15_000), ElectionAction::Acquire { transitions: 5 });
    }

    #[test]
    fn free_lease_is_acquired_immediately() {
        for (free, transitions) in [
            (None, 1),
            (Some(Lease::default()), 1),
            (Some(lease(None, None)), 1),
            (Some(lease(None, Some(4))), 5),
            (Some(lease(Some(""), Some(4))), 5),
            (Some(lease(Some("me"), Some(4))), 5),
            (Some(lease(None, Some(i32::MAX))), i32::MAX),
        ] {
            let decision = decide(free.as_ref(), "me", Duration::ZERO);
            assert_eq!(
                decision,
                ElectionAction::Acquire { transitions },
                "{free:?}"
            );
        }
        assert_eq!(
            decide(Some(&lease(Some("m"), Some(4))), "me", Duration::ZERO),
            ElectionAction::Wait
        );
    }
}
