//! The lease of the leading operator.
//!
//! One object, `pyramid-operator`, changed only by a PUT with the resourceVersion that was read: of
//! several that take it at once exactly one gets it, with holder and `leaseTransitions + 1` in the
//! same write. That number behind the time when the Lease was made is the fencing token, the term:
//! every leader has a larger one than those before it, tells it with each call of a Writer, and a
//! Writer refuses whoever led before.
//!
//! A holder that could not renew for two thirds of the lease's duration has lost it, by its own
//! clock and without asking anybody: the process ends. A candidate waits until it has seen the lease
//! unchanged for the whole duration, also by its own clock; clocks of machines are never compared.
//! A lease that is deleted is lost, and a candidate that saw it waits as if it were there.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kube::Api;
use kube::api::PostParams;
use pyramid_protocol::{Clock, OperatorTerm};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::context::{MANAGER, said};

/// Name of the Lease.
pub const LEASE: &str = "pyramid-operator";
/// A lease is looked at this many times in its duration.
const LOOKS_PER_LEASE: u32 = 7;
/// One try to renew it takes at most this part of the time after which it is lost.
const TRIES_PER_DEADLINE: u32 = 3;
/// A request that says good-bye gets no longer.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The lease is gone; whatever this process leads, it must stop now.
#[derive(Debug, thiserror::Error)]
pub enum Lost {
    /// Another holds it.
    #[error("{holder:?} holds the lease {LEASE}")]
    Taken {
        /// Who.
        holder: String,
    },
    /// Somebody deleted it; others make it anew.
    #[error("the lease {LEASE} was deleted")]
    Gone,
    /// Others may take it any moment.
    #[error("the lease {LEASE} was not renewed for {} s: {said}", .after.as_secs())]
    Silent {
        /// For how long.
        after: Duration,
        /// What the API server said last, or that it did not.
        said: String,
    },
}

/// Takes part in the election.
pub struct Candidate {
    /// Of the namespace of the lease.
    pub leases: Api<Lease>,
    /// Unlike that of any other process that ever ran.
    pub identity: String,
    /// Of the lease. Whole seconds: it is written so.
    pub duration: Duration,
    /// Its time stands in the lease, for people.
    pub clock: Arc<dyn Clock>,
}

/// Holds the lease. Dropping it releases nothing: the lease then runs out.
pub struct Leadership {
    candidate: Candidate,
    held: Lease,
    /// When the request began that renewed it last.
    renewed: Instant,
}

impl Candidate {
    fn retry(&self) -> Duration {
        self.duration / LOOKS_PER_LEASE
    }

    /// Waits until the lease is ours, or until `shutdown`.
    pub async fn acquire(self, shutdown: &CancellationToken) -> Option<Leadership> {
        let mut seen = None;
        loop {
            let began = Instant::now();
            match timeout(self.duration, self.attempt(&mut seen)).await {
                Ok(Ok(Some(held))) => {
                    return Some(Leadership { candidate: self, held, renewed: began });
                }
                Ok(Ok(None)) => {}
                Ok(Err(error)) => {
                    tracing::warn!("the lease {LEASE} cannot be looked at: {}", said(&error));
                }
                Err(_elapsed) => tracing::warn!("the API server does not answer about {LEASE}"),
            }
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return None,
                () = sleep(self.retry()) => {}
            }
        }
    }

    /// Looks, and takes the lease if it is free.
    async fn attempt(&self, seen: &mut Option<Seen>) -> Result<Option<Lease>, kube::Error> {
        let lease = self.leases.get_opt(LEASE).await?;
        let version = lease.as_ref().and_then(|lease| lease.metadata.resource_version.clone());
        let before = seen.take();
        let since = match &before {
            Some(before) if before.version == version => before.since,
            Some(_) | None => Instant::now(),
        };
        // One that was deleted counts on: its holder may not know yet, and its number is used.
        let last = lease.clone().or(before.and_then(|before| before.last));
        let decision = decide(last.as_ref(), &self.identity, since.elapsed());
        *seen = Some(Seen { version, since, last });
        let taken = match (decision, lease) {
            (Decision::Wait, _) => return Ok(None),
            (Decision::Take { transitions }, Some(lease)) => {
                let spec = self.spec(transitions, None);
                let lease = Lease { spec: Some(spec), ..lease };
                self.leases.replace(LEASE, &PostParams::default(), &lease).await
            }
            (Decision::Take { transitions }, None) => {
                let metadata = ObjectMeta { name: Some(LEASE.to_owned()), ..ObjectMeta::default() };
                let lease = Lease { metadata, spec: Some(self.spec(transitions, None)) };
                let params =
                    PostParams { field_manager: Some(MANAGER.to_owned()), ..PostParams::default() };
                self.leases.create(&params, &lease).await
            }
        };
        match taken {
            Ok(lease) => Ok(Some(lease)),
            // Another was faster.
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

    /// Written with six digits of the second, as the API server wants it.
    fn now(&self) -> MicroTime {
        let ms = i64::try_from(self.clock.wall_ms()).unwrap_or(i64::MAX);
        MicroTime(jiff::Timestamp::from_millisecond(ms).unwrap_or_default())
    }
}

impl Leadership {
    /// How often the lease has changed hands.
    pub fn transitions(&self) -> u32 {
        let transitions = self.held.spec.as_ref().and_then(|spec| spec.lease_transitions);
        u32::try_from(transitions.unwrap_or(0)).unwrap_or(0)
    }

    /// The fencing token: larger than that of every leader before.
    pub fn term(&self) -> OperatorTerm {
        let created = self.held.metadata.creation_timestamp.as_ref();
        let created_s = created.map_or(0, |time| time.0.as_second());
        OperatorTerm::from_lease(u32::try_from(created_s).unwrap_or(0), self.transitions())
    }

    /// Renews until the lease is lost. Dropped to stop.
    pub async fn keep(&mut self) -> Lost {
        let deadline = self.candidate.duration * 2 / 3;
        let mut last = None;
        loop {
            sleep(self.candidate.retry().min(deadline.saturating_sub(self.renewed.elapsed())))
                .await;
            let left = deadline.saturating_sub(self.renewed.elapsed());
            if left.is_zero() {
                let silence = || "the API server does not answer".to_owned();
                let said = last.unwrap_or_else(silence);
                return Lost::Silent { after: self.renewed.elapsed(), said };
            }
            let began = Instant::now();
            // The client tries again by itself, for longer than the lease holds, and a request that
            // got lost would wait for ever: there is time for another.
            match timeout(left.min(deadline / TRIES_PER_DEADLINE), self.renew()).await {
                Ok(Ok(Renewed::Held(lease))) => {
                    self.held = *lease;
                    self.renewed = began;
                    last = None;
                }
                Ok(Ok(Renewed::Taken { holder })) => return Lost::Taken { holder },
                Ok(Err(kube::Error::Api(status))) if status.is_not_found() => return Lost::Gone,
                Ok(Err(error)) => {
                    let said = said(&error);
                    tracing::warn!("the lease {LEASE} was not renewed: {said}");
                    last = Some(said);
                }
                Err(_elapsed) => {}
            }
        }
    }

    async fn renew(&self) -> Result<Renewed, kube::Error> {
        let Candidate { leases, identity, .. } = &self.candidate;
        let renewed = self.with_spec(&self.held);
        match leases.replace(LEASE, &PostParams::default(), &renewed).await {
            Ok(lease) => return Ok(Renewed::Held(Box::new(lease))),
            Err(kube::Error::Api(status)) if status.is_conflict() => {}
            Err(error) => return Err(error),
        }
        // Somebody changed it, or an answer of ours was lost on its way.
        let current = leases.get(LEASE).await?;
        let holder = current.spec.as_ref().and_then(|spec| spec.holder_identity.clone());
        if holder.as_deref() != Some(identity) {
            return Ok(Renewed::Taken { holder: holder.unwrap_or_default() });
        }
        let renewed = self.with_spec(&current);
        let lease = leases.replace(LEASE, &PostParams::default(), &renewed).await?;
        Ok(Renewed::Held(Box::new(lease)))
    }

    fn with_spec(&self, lease: &Lease) -> Lease {
        let held = self.held.spec.as_ref();
        let transitions = held.and_then(|spec| spec.lease_transitions).unwrap_or(0);
        let acquired = held.and_then(|spec| spec.acquire_time.clone());
        Lease { spec: Some(self.candidate.spec(transitions, acquired)), ..lease.clone() }
    }

    /// Gives the lease back, so that another need not wait for its end. Only after everything that
    /// this process did as the leader has stopped.
    pub async fn release(self) {
        let mut lease = self.with_spec(&self.held);
        if let Some(spec) = &mut lease.spec {
            spec.holder_identity = None;
            spec.acquire_time = None;
        }
        let params = PostParams::default();
        let released = self.candidate.leases.replace(LEASE, &params, &lease);
        match timeout(RELEASE_TIMEOUT, released).await {
            Ok(Ok(_)) => tracing::info!("the lease {LEASE} is released"),
            Ok(Err(error)) => {
                tracing::warn!("the lease {LEASE} runs out by itself: {}", said(&error));
            }
            Err(_elapsed) => tracing::warn!("the lease {LEASE} runs out by itself"),
        }
    }
}

/// The lease as it is, and since when it has been seen so.
struct Seen {
    /// `None` while there is none.
    version: Option<String>,
    since: Instant,
    /// As it was when there was one.
    last: Option<Lease>,
}

enum Renewed {
    Held(Box<Lease>),
    Taken { holder: String },
}

// Whether a candidate takes the lease: a pure function.

/// What a candidate does now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    /// Another holds it.
    Wait,
    /// Write it, with this number of transitions.
    Take { transitions: i32 },
}

/// `unchanged` is for how long the lease has been seen as it is.
fn decide(lease: Option<&Lease>, identity: &str, unchanged: Duration) -> Decision {
    let Some(spec) = lease.and_then(|lease| lease.spec.as_ref()) else {
        return Decision::Take { transitions: 1 };
    };
    let LeaseSpec { holder_identity, lease_duration_seconds, lease_transitions, .. } = spec;
    let holder = holder_identity.as_deref().unwrap_or_default();
    let duration = u64::try_from(lease_duration_seconds.unwrap_or(0)).unwrap_or(0);
    // Ours, if the answer to the request that took it was lost; it counts as another term, because
    // nobody knows how long ago that was.
    let is_free =
        holder.is_empty() || holder == identity || unchanged >= Duration::from_secs(duration);
    if is_free {
        Decision::Take { transitions: lease_transitions.unwrap_or(0).saturating_add(1) }
    } else {
        Decision::Wait
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::io;
    use std::sync::Mutex;

    use http::{Request, Response};
    use kube::client::Body;
    use pyramid_protocol::SystemClock;
    use serde_json::{Value, json};
    use tokio::task::JoinSet;

    use super::*;

    /// Each part of it that the election uses is a whole number of seconds.
    const DURATION: Duration = Duration::from_secs(63);
    /// Between two looks at the lease.
    const LOOK_PERIOD: Duration = Duration::from_secs(9);
    /// A leader that could not renew the lease for so long has lost it. Unit: seconds.
    const DEADLINE_SECONDS: u64 = 42;
    /// A candidate that saw no renewal for so long has taken the lease.
    const LONG: Duration = Duration::from_secs(130);

    const FORBIDDEN: &str = "leases.coordination.k8s.io \"pyramid-operator\" is forbidden";

    /// An API server with at most one Lease.
    #[derive(Clone, Default)]
    struct LeaseServer(Arc<Mutex<State>>);

    #[derive(Default)]
    struct State {
        lease: Option<Lease>,
        /// The last resource version; none is used twice.
        version: u64,
    }

    impl LeaseServer {
        fn lease(&self) -> Option<Lease> {
            self.0.lock().unwrap().lease.clone()
        }

        /// The holder and the number of transitions.
        fn holder(&self) -> (String, i32) {
            let spec = self.lease().unwrap().spec.unwrap();
            (spec.holder_identity.unwrap(), spec.lease_transitions.unwrap())
        }

        /// Creates or replaces the lease, if the version that was read is the current one.
        fn write(&self, mut lease: Lease) -> Result<Lease, &'static str> {
            let mut state = self.0.lock().unwrap();
            let current =
                state.lease.as_ref().and_then(|lease| lease.metadata.resource_version.clone());
            let read = &mut lease.metadata.resource_version;
            if *read != current {
                return Err(if read.is_none() { "AlreadyExists" } else { "Conflict" });
            }
            state.version += 1;
            *read = Some(state.version.to_string());
            state.lease = Some(lease.clone());
            Ok(lease)
        }

        /// Changes the lease as another client would.
        fn change(&self, change: impl FnOnce(&mut Lease)) {
            let mut lease = self.lease().unwrap();
            change(&mut lease);
            self.write(lease).unwrap();
        }

        fn delete(&self) {
            self.0.lock().unwrap().lease = None;
        }

        /// The code and the body of the answer to a write, or to a read if nothing is written.
        fn answer(&self, written: Option<Lease>) -> (u16, Value) {
            let answer = match written {
                Some(lease) => self.write(lease).map_err(|reason| (409, reason)),
                None => self.lease().ok_or((404, "NotFound")),
            };
            match answer {
                Ok(lease) => (200, serde_json::to_value(lease).unwrap()),
                Err((code, reason)) => (code, json!({"reason": reason, "code": code})),
            }
        }
    }

    /// What happens to the requests of a candidate.
    #[derive(Clone, Copy, Debug, Default, PartialEq)]
    enum Fault {
        #[default]
        None,
        /// None is answered.
        Silence,
        /// All are refused.
        Forbidden,
        /// The next write does not reach the server.
        LostWrite,
        /// The next write is done, and its answer is lost.
        LostAnswer,
    }

    /// The connection of one candidate to the server. Clones are the same connection.
    #[derive(Clone)]
    struct Connection {
        server: LeaseServer,
        fault: Arc<Mutex<Fault>>,
    }

    impl Connection {
        fn new(server: &LeaseServer) -> Self {
            Self { server: server.clone(), fault: Arc::default() }
        }

        fn set_fault(&self, fault: Fault) {
            *self.fault.lock().unwrap() = fault;
        }

        /// What happens to this request.
        fn next_fault(&self, is_write: bool) -> Fault {
            let mut fault = self.fault.lock().unwrap();
            match *fault {
                Fault::None | Fault::Silence | Fault::Forbidden => *fault,
                Fault::LostWrite | Fault::LostAnswer if is_write => std::mem::take(&mut *fault),
                Fault::LostWrite | Fault::LostAnswer => Fault::None,
            }
        }

        async fn send(
            &self,
            request: Request<Body>,
        ) -> Result<Response<Body>, Box<dyn std::error::Error + Send + Sync>> {
            let bytes = request.into_body().collect_bytes().await?;
            let written =
                if bytes.is_empty() { None } else { Some(serde_json::from_slice(&bytes)?) };
            let (code, answer) = match self.next_fault(written.is_some()) {
                Fault::None => self.server.answer(written),
                Fault::Silence | Fault::LostWrite => pending().await,
                Fault::Forbidden => {
                    (403, json!({"reason": "Forbidden", "code": 403, "message": FORBIDDEN}))
                }
                Fault::LostAnswer => {
                    self.server.answer(written);
                    return Err(io::Error::from(io::ErrorKind::ConnectionReset).into());
                }
            };
            Ok(Response::builder().status(code).body(Body::from(serde_json::to_vec(&answer)?))?)
        }

        fn candidate(&self, identity: &str) -> Candidate {
            let connection = self.clone();
            let service = tower::service_fn(move |request| {
                let connection = connection.clone();
                async move { connection.send(request).await }
            });
            let client = kube::Client::new(service, "pyramid-system");
            Candidate {
                leases: Api::namespaced(client, "pyramid-system"),
                identity: identity.to_owned(),
                duration: DURATION,
                clock: Arc::new(SystemClock),
            }
        }

        /// Waits until this candidate leads.
        async fn acquire(&self, identity: &str) -> Leadership {
            self.candidate(identity).acquire(&CancellationToken::new()).await.unwrap()
        }
    }

    /// Each candidate waits in a task of its own until it leads.
    fn candidates(server: &LeaseServer, identities: &[&'static str]) -> JoinSet<Leadership> {
        let mut tasks = JoinSet::new();
        for identity in identities.iter().copied() {
            let connection = Connection::new(server);
            tasks.spawn(async move { connection.acquire(identity).await });
        }
        tasks
    }

    async fn next(candidates: &mut JoinSet<Leadership>) -> Leadership {
        candidates.join_next().await.unwrap().unwrap()
    }

    /// The leader keeps the lease for this long.
    async fn keeps(leadership: &mut Leadership, time: Duration) {
        let lost = timeout(time, leadership.keep()).await;
        assert!(lost.is_err(), "lost: {}", lost.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn one_candidate_leads_at_a_time_and_the_next_has_a_larger_term() {
        let server = LeaseServer::default();
        let mut waiting = candidates(&server, &["a", "b", "c"]);
        let mut leader = next(&mut waiting).await;
        for transitions in 1..=3 {
            let identity = leader.candidate.identity.clone();
            assert_eq!(server.holder(), (identity, transitions));
            keeps(&mut leader, LONG).await;
            assert!(waiting.try_join_next().is_none(), "two lead");
            if transitions < 3 {
                let stopped = Instant::now();
                let successor = next(&mut waiting).await;
                // The lease was renewed and seen up to a period before.
                let waited = stopped.elapsed();
                let expected = DURATION - LOOK_PERIOD..=DURATION + 2 * LOOK_PERIOD;
                assert!(expected.contains(&waited), "{waited:?}");
                assert!(successor.term() > leader.term());
                leader = successor;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_is_cut_off_stops_before_the_next_one_begins() {
        let server = LeaseServer::default();
        let connection = Connection::new(&server);
        let mut first = connection.acquire("a").await;
        let mut waiting = candidates(&server, &["b"]);
        keeps(&mut first, LONG).await;
        connection.set_fault(Fault::Silence);
        let lost = first.keep().await;
        let Lost::Silent { after, said } = lost else { panic!("{lost}") };
        assert_eq!(after.as_secs(), DEADLINE_SECONDS);
        assert_eq!(said, "the API server does not answer");
        assert!(waiting.try_join_next().is_none(), "two lead");
        next(&mut waiting).await;
        assert_eq!(server.holder(), ("b".to_owned(), 2));

        // Connected again, the first one still knows that it has lost, and its writes are refused.
        connection.set_fault(Fault::None);
        let lost = first.keep().await;
        assert!(matches!(lost, Lost::Silent { .. }), "{lost}");
        let before = server.lease();
        first.release().await;
        assert_eq!(server.lease(), before);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_may_not_write_any_more_stops_and_says_why() {
        let connection = Connection::new(&LeaseServer::default());
        let mut leadership = connection.acquire("a").await;
        keeps(&mut leadership, LONG).await;
        connection.set_fault(Fault::Forbidden);
        let lost = leadership.keep().await;
        let Lost::Silent { after, said } = lost else { panic!("{lost}") };
        assert_eq!((after.as_secs(), said.as_str()), (DEADLINE_SECONDS, FORBIDDEN));
    }

    #[tokio::test(start_paused = true)]
    async fn one_lost_request_or_answer_does_not_end_a_leadership() {
        let server = LeaseServer::default();
        let connection = Connection::new(&server);
        let mut leadership = connection.acquire("a").await;
        for fault in [Fault::LostWrite, Fault::LostAnswer] {
            connection.set_fault(fault);
            keeps(&mut leadership, LONG).await;
            assert_eq!(connection.next_fault(true), Fault::None, "{fault:?} was not met");
            assert_eq!(server.holder(), ("a".to_owned(), 1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_candidate_that_missed_the_answer_does_not_wait_for_itself() {
        let server = LeaseServer::default();
        let connection = Connection::new(&server);
        connection.set_fault(Fault::LostAnswer);
        let start = Instant::now();
        let leadership = connection.acquire("a").await;
        assert_eq!(start.elapsed().as_secs(), LOOK_PERIOD.as_secs());
        assert_eq!((leadership.transitions(), server.holder()), (2, ("a".to_owned(), 2)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_by_another_client_ends_a_leadership_only_with_its_holder() {
        let server = LeaseServer::default();
        let mut leadership = Connection::new(&server).acquire("a").await;
        let labels = Some([("changed".to_owned(), "by-hand".to_owned())].into());
        server.change(|lease| lease.metadata.labels.clone_from(&labels));
        keeps(&mut leadership, LONG).await;
        assert_eq!(server.lease().unwrap().metadata.labels, labels);
        assert_eq!(server.holder(), ("a".to_owned(), 1));

        server.change(|lease| lease.spec.as_mut().unwrap().holder_identity = Some("b".to_owned()));
        let lost = leadership.keep().await;
        assert!(matches!(&lost, Lost::Taken { holder } if holder == "b"), "{lost}");
        assert_eq!(server.holder(), ("b".to_owned(), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_deleted_lease_is_lost_at_once_and_others_wait_for_its_end() {
        let server = LeaseServer::default();
        let mut first = Connection::new(&server).acquire("a").await;
        let mut waiting = candidates(&server, &["b"]);
        keeps(&mut first, LONG).await;
        let deleted = Instant::now();
        server.delete();
        let lost = first.keep().await;
        assert!(matches!(lost, Lost::Gone), "{lost}");
        assert_eq!(deleted.elapsed().as_secs(), LOOK_PERIOD.as_secs());
        let second = next(&mut waiting).await;
        let waited = deleted.elapsed();
        assert!((DURATION..=DURATION + 2 * LOOK_PERIOD).contains(&waited), "{waited:?}");
        assert_eq!(server.holder(), ("b".to_owned(), 2));
        assert!(second.term() > first.term(), "a Writer would still obey the first one");
    }

    #[tokio::test(start_paused = true)]
    async fn a_released_lease_is_taken_at_the_next_look() {
        let server = LeaseServer::default();
        let first = Connection::new(&server).acquire("a").await;
        let mut waiting = candidates(&server, &["b"]);
        sleep(LOOK_PERIOD / 3).await;
        let released = Instant::now();
        first.release().await;
        next(&mut waiting).await;
        assert!(released.elapsed() < LOOK_PERIOD, "{:?}", released.elapsed());
        assert_eq!(server.holder(), ("b".to_owned(), 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_candidate_waits_until_it_is_stopped() {
        let server = LeaseServer::default();
        let mut first = Connection::new(&server).acquire("a").await;
        let candidate = Connection::new(&server).candidate("b");
        let shutdown = CancellationToken::new();
        let stopped = shutdown.clone();
        let mut waiting = JoinSet::new();
        waiting.spawn(async move { candidate.acquire(&stopped).await.is_some() });
        keeps(&mut first, LONG).await;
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
        Lease { spec: Some(spec), ..Lease::default() }
    }

    #[test]
    fn a_lease_is_taken_when_it_was_seen_unchanged_for_its_whole_duration() {
        let held = lease(Some("other"), Some(4));
        let at = |ms| decide(Some(&held), "me", Duration::from_millis(ms));
        assert_eq!(at(0), Decision::Wait);
        assert_eq!(at(14_999), Decision::Wait);
        assert_eq!(at(15_000), Decision::Take { transitions: 5 });
    }

    #[test]
    fn a_lease_without_a_holder_is_taken_at_once() {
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
            assert_eq!(decision, Decision::Take { transitions }, "{free:?}");
        }
        assert_eq!(decide(Some(&lease(Some("m"), Some(4))), "me", Duration::ZERO), Decision::Wait);
    }
}
