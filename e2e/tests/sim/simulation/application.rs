//! The simulated application, which applies pushes to its [`SimDatabase`].
//!
//! A push is one transaction. Time passes before the commit and between the commit and the
//! response, so the application can die at either point.
//!
//! The application may run in several pods, which share one database.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use pyramid_e2e::history::{HistoryRecorder, Invocation, OperationResult};
use pyramid_protocol::limits::PROBE_OFFSET;
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{
    Accepted, NotReady, PushRequest, PushResponse, Rejected, WrongOffset,
};
use pyramid_runtime::net::{incoming, server};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Response, Status};

use super::database::{SimDatabase, Transaction};
use super::network::{Host, SimNetwork};
use super::pusher::PODS_MAX;
use super::requests::{RequestFault, RequestFaults};

/// Returns the application's address in a pod.
pub(super) fn address(pod: usize) -> String {
    format!("application-{pod}:50051")
}

/// The application's name in the history.
const APPLICATION_NAME: &str = "application";

/// One in this many pushes is accepted partially, and one is deferred.
const IRREGULAR_PUSH_ODDS: u32 = 20;

/// The retry delay that a deferred push requests.
const RETRY_AFTER_MS: u32 = 5;

/// The maximum duration of one step of a transaction.
const STEP_MS_MAX: u64 = 3;

/// The delay of a [`RequestFault::SlowResponse`].
const SLOW_RESPONSE_TIME: Duration = Duration::from_millis(600);

/// A defect of the application, which persists across restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ApplicationDefect {
    #[default]
    None,
    /// Each record takes this long, and the transaction is rolled back if the pusher times out.
    Slow(Duration),
    /// Processing fails at this offset in every stream.
    PoisonRecord(u64),
    /// The record at this offset is rejected in every stream.
    RejectedRecord(u64),
    /// The records at all multiples of this offset are rejected.
    RejectedMultiples(u64),
}

impl ApplicationDefect {
    fn processing_time(self, records: usize) -> Duration {
        match self {
            Self::Slow(per_record) => {
                per_record.saturating_mul(u32::try_from(records).unwrap_or(u32::MAX))
            }
            Self::None
            | Self::PoisonRecord(_)
            | Self::RejectedRecord(_)
            | Self::RejectedMultiples(_) => Duration::ZERO,
        }
    }

    fn rejects(self, offset: u64) -> bool {
        match self {
            Self::RejectedRecord(rejected) => offset == rejected,
            Self::RejectedMultiples(step) => offset.is_multiple_of(step),
            Self::None | Self::Slow(_) | Self::PoisonRecord(_) => false,
        }
    }

    fn fails_at(self, push: &PushRequest) -> bool {
        let (Some(base), Some(next)) = (&push.base, &push.next) else {
            return false;
        };
        let is_pushed = |offset| (base.offset..next.offset).contains(&offset);
        matches!(self, Self::PoisonRecord(offset) if is_pushed(offset))
    }
}

/// A bug in the handler of one pod.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandlerBug {
    pub(super) scope: BugScope,
    /// Whether the handler accepts the push although it rolls back, instead of returning an error.
    pub(super) lies: bool,
}

/// The pushes that a [`HandlerBug`] affects.
#[derive(Clone, Copy, Debug)]
pub(super) enum BugScope {
    /// All, including probes.
    Everything,
    /// Those whose position matches, even without records.
    Matches,
    Records,
    /// Those with the record of this number.
    Record(u64),
}

impl BugScope {
    fn covers(self, numbers: Option<&[u64]>) -> bool {
        match self {
            Self::Everything => true,
            Self::Matches => numbers.is_some(),
            Self::Records => numbers.is_some_and(|it| !it.is_empty()),
            Self::Record(number) => numbers.is_some_and(|it| it.contains(&number)),
        }
    }
}

/// The bugs of all pods. Clones share them.
#[derive(Clone, Default)]
pub(super) struct HandlerBugs(Arc<Mutex<BugState>>);

#[derive(Default)]
struct BugState {
    by_pod: BTreeMap<usize, HandlerBug>,
    /// The pod of each push that a bug has affected.
    hits: Vec<usize>,
}

impl HandlerBugs {
    pub(super) fn set(&self, pod: usize, bug: HandlerBug) {
        self.0.lock().by_pod.insert(pod, bug);
    }

    /// Removes all bugs, and returns the pod of each push that they have affected.
    pub(super) fn fix_all(&self) -> Vec<usize> {
        std::mem::take(&mut *self.0.lock()).hits
    }

    /// Returns the bug that affects a push of these records, if any. A handler gets to the records
    /// only if the position matches.
    pub(super) fn hit(&self, pod: usize, numbers: Option<&[u64]>) -> Option<HandlerBug> {
        let mut state = self.0.lock();
        let bug = *state
            .by_pod
            .get(&pod)
            .filter(|it| it.scope.covers(numbers))?;
        state.hits.push(pod);
        Some(bug)
    }
}

/// The work that precedes the commit of a push with records. It gets the pod and the cursor, and an
/// error fails the run.
pub(super) type Handler =
    Arc<dyn Fn(usize, &str) -> BoxFuture<'static, anyhow::Result<()>> + Send + Sync>;

/// The application and its database. The database outlives the process.
pub(super) struct SimApplication {
    defect: watch::Sender<ApplicationDefect>,
    bugs: HandlerBugs,
    database: SimDatabase,
    pushes: PushTracker,
    requests: RequestFaults,
    recorder: Arc<HistoryRecorder>,
    network: SimNetwork,
    rng: StdRng,
    handler: Option<Handler>,
    /// The process of each pod. Dropping it aborts its calls and its server.
    running: BTreeMap<usize, (DropGuard, JoinSet<()>)>,
}

impl SimApplication {
    pub(super) fn new(recorder: &Arc<HistoryRecorder>, network: &SimNetwork, seed: u64) -> Self {
        Self {
            defect: watch::Sender::default(),
            bugs: HandlerBugs::default(),
            database: SimDatabase::default(),
            pushes: PushTracker::default(),
            requests: RequestFaults::default(),
            recorder: Arc::clone(recorder),
            network: network.clone(),
            rng: StdRng::seed_from_u64(seed),
            handler: None,
            running: BTreeMap::new(),
        }
    }

    pub(super) fn with_database(self, database: SimDatabase) -> Self {
        Self { database, ..self }
    }

    pub(super) fn with_bugs(self, bugs: HandlerBugs) -> Self {
        Self { bugs, ..self }
    }

    pub(super) fn with_handler(self, handler: Handler) -> Self {
        Self {
            handler: Some(handler),
            ..self
        }
    }

    /// Starts the application in every pod that a plan can have.
    pub(super) fn start(&mut self) {
        (0..PODS_MAX).for_each(|pod| self.start_pod(pod));
    }

    pub(super) fn start_pod(&mut self, pod: usize) {
        let cancellation = CancellationToken::new();
        let service = SimConsumerService {
            pod,
            cancellation: cancellation.clone(),
            defect: self.defect.subscribe(),
            bugs: self.bugs.clone(),
            handler: self.handler.clone(),
            database: self.database.clone(),
            pushes: self.pushes.clone(),
            requests: self.requests.clone(),
            recorder: Arc::clone(&self.recorder),
            rng: Mutex::new(StdRng::seed_from_u64(self.rng.random())),
        };
        let accept = self.network.listen(Host::Application(pod), &address(pod));
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let serving = server().add_service(ConsumerServer::new(service));
            // The server runs until the application is killed.
            drop(serving.serve_with_incoming(incoming(accept)).await);
        });
        self.running.insert(pod, (cancellation.drop_guard(), tasks));
    }

    pub(super) fn set_defect(&self, defect: ApplicationDefect) {
        self.defect.send_replace(defect);
    }

    /// Returns the offset that the application can reach in a stream that ends at `end`.
    pub(super) fn reachable_offset(&self, end: u64) -> u64 {
        match *self.defect.borrow() {
            ApplicationDefect::PoisonRecord(offset) | ApplicationDefect::RejectedRecord(offset) => {
                end.min(offset)
            }
            ApplicationDefect::RejectedMultiples(_) => 0,
            ApplicationDefect::None | ApplicationDefect::Slow(_) => end,
        }
    }

    /// Kills the processes that [`Self::start`] has started.
    pub(super) fn kill(&mut self) {
        (0..PODS_MAX).for_each(|pod| self.kill_pod(pod));
    }

    /// Kills the process of one pod, which rolls back its open transactions.
    pub(super) fn kill_pod(&mut self, pod: usize) {
        self.running.remove(&pod);
        self.network.close_host(Host::Application(pod));
    }

    /// Discards all stored data. The application must be down.
    pub(super) fn lose_database(&mut self) {
        self.database = SimDatabase::default();
    }

    pub(super) fn database(&self) -> SimDatabase {
        self.database.clone()
    }

    pub(super) fn pushes(&self) -> &PushTracker {
        &self.pushes
    }

    pub(super) fn requests(&self) -> &RequestFaults {
        &self.requests
    }

    pub(super) fn record_effects(&self, stream: &str, complete: bool) -> anyhow::Result<()> {
        let application = APPLICATION_NAME.to_owned();
        let call = Invocation::Effects {
            application,
            stream: stream.to_owned(),
            complete,
        };
        let op = self.recorder.invoke("checker", call);
        let rows = self.database.read(|tables| tables.sorted_rows(stream))?;
        let position = self.database.position(stream)?;
        self.recorder
            .ok("checker", op, OperationResult::Effects { rows, position });
        Ok(())
    }
}

/// The process of one pod.
struct SimConsumerService {
    pod: usize,
    /// The token that is cancelled when the process dies, which aborts its calls on any task.
    cancellation: CancellationToken,
    defect: watch::Receiver<ApplicationDefect>,
    bugs: HandlerBugs,
    handler: Option<Handler>,
    database: SimDatabase,
    pushes: PushTracker,
    requests: RequestFaults,
    recorder: Arc<HistoryRecorder>,
    rng: Mutex<StdRng>,
}

/// How the application handles a push. This is chosen at random before its transaction starts.
enum PushHandling {
    Accept,
    AcceptPart,
    Defer,
}

impl SimConsumerService {
    async fn handle_push(
        &self,
        push: PushRequest,
        in_flight: InFlightPush,
    ) -> anyhow::Result<PushResult> {
        let subscription = push.subscription.clone();
        let mut push = Transaction::parse(push)?;
        let op = self.recorder.invoke(
            APPLICATION_NAME,
            Invocation::Push {
                subscription,
                stream: push.stream.clone(),
                base: push.base.map(|base| base.offset),
                next: push.next.offset,
                records: push.records.iter().map(|(_, number)| *number).collect(),
            },
        );
        let (handling, left, before, after) = self.random_handling(push.records.len());
        if let PushHandling::Defer = handling {
            self.recorder.fail(APPLICATION_NAME, op, "not ready");
            return Ok(PushResult::NotReady(NotReady {
                retry_after_ms: RETRY_AFTER_MS,
            }));
        }
        let defect = *self.defect.borrow();
        if let Some(&(offset, _)) = push.records.iter().find(|(at, _)| defect.rejects(*at))
            && self.database.stored(&push.cursor) == push.base
        {
            self.recorder.fail(APPLICATION_NAME, op, "rejected");
            return Ok(PushResult::Rejected(Rejected {
                offset,
                reason: "invalid".to_owned(),
            }));
        }
        if let Some(handler) = &self.handler
            && !push.records.is_empty()
        {
            handler(self.pod, &push.cursor).await?;
        }
        let work = self.defect.borrow().processing_time(push.records.len());
        sleep(before + work).await;
        push.leave_out(usize::try_from(left)?);
        match self.database.commit(&push) {
            Ok(()) => {
                in_flight.record_accepted();
                self.recorder.ok(
                    APPLICATION_NAME,
                    op,
                    OperationResult::Accepted {
                        next: push.next.offset,
                    },
                );
                sleep(after).await;
                Ok(PushResult::Accepted(Accepted {
                    next: Some(push.next),
                }))
            }
            Err(stored) => {
                self.recorder
                    .fail(APPLICATION_NAME, op, format!("stored {stored:?}"));
                Ok(PushResult::WrongOffset(WrongOffset { stored }))
            }
        }
    }

    async fn respond(&self, push: PushRequest) -> Result<PushResult, Status> {
        // A query cannot change anything, so it may overlap with the pushes of any pod.
        if is_query(&push) {
            let stored = self.database.stored(&push.cursor);
            return Ok(PushResult::WrongOffset(WrongOffset { stored }));
        }
        let in_flight = self.pushes.start(&push.cursor, self.pod);
        let result = tokio::select! {
            biased;
            () = self.cancellation.cancelled() => return Err(Status::unavailable("the process is dead")),
            result = self.handle_push(push, in_flight) => result,
        };
        result.map_err(|error| {
            let text = format!("{error:#}");
            self.database.fail(text.clone());
            Status::internal(text)
        })
    }

    /// Returns the response of a handler whose bug affects this push.
    fn buggy_response(&self, push: &PushRequest) -> Option<Result<PushResult, Status>> {
        if !self.bugs.0.lock().by_pod.contains_key(&self.pod) {
            return None;
        }
        let parsed = Transaction::parse(push.clone()).ok()?;
        let is_match = self.database.stored(&push.cursor) == push.base;
        let numbers: Vec<_> = parsed.records.iter().map(|(_, number)| *number).collect();
        let accepted = PushResult::Accepted(Accepted { next: push.next });
        let lies = self.bugs.hit(self.pod, is_match.then_some(&numbers))?.lies;
        Some(lies.then_some(accepted).ok_or(Status::unknown("a bug")))
    }

    /// Randomly selects how a push is handled, how many records are left out, and the duration of
    /// both steps.
    fn random_handling(&self, records: usize) -> (PushHandling, u64, Duration, Duration) {
        let mut rng = self.rng.lock();
        let mut step = || Duration::from_millis(rng.random_range(0..=STEP_MS_MAX));
        let before = step();
        let after = step();
        let handling = match rng.random_range(0..IRREGULAR_PUSH_ODDS) {
            0 => PushHandling::Defer,
            1 if records > 0 => PushHandling::AcceptPart,
            _ => PushHandling::Accept,
        };
        let left = match handling {
            PushHandling::AcceptPart => rng.random_range(0..records as u64),
            PushHandling::Accept | PushHandling::Defer => 0,
        };
        (handling, left, before, after)
    }
}

#[tonic::async_trait]
impl Consumer for SimConsumerService {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let push = without_subscription(request.into_inner());
        if self.defect.borrow().fails_at(&push) {
            return Err(Status::unknown("a record cannot be processed"));
        }
        if let Some(result) = self.buggy_response(&push) {
            let result = Some(result?);
            return Ok(Response::new(PushResponse { result }));
        }
        let fault = self.requests.draw(&mut self.rng.lock());
        if matches!(fault, Some(RequestFault::Late | RequestFault::Doubled)) && !is_query(&push) {
            self.requests.hold(push.clone());
        }
        if matches!(fault, Some(RequestFault::Lost | RequestFault::Late)) {
            return Err(Status::unavailable("the request was lost"));
        }
        let result = self.respond(push).await?;
        if fault == Some(RequestFault::LostResponse) {
            return Err(Status::unavailable("the response was lost"));
        }
        if fault == Some(RequestFault::SlowResponse) {
            sleep(SLOW_RESPONSE_TIME).await;
        }
        Ok(Response::new(PushResponse {
            result: Some(result),
        }))
    }
}

/// Checks that each cursor starts with the subscription, and returns the push without that prefix. A
/// database has one subscription, so it names a cursor `orders#1/2`, as reports do.
fn without_subscription(mut push: PushRequest) -> PushRequest {
    let prefix = format!("{}:", push.subscription);
    let shorten = |cursor: &str| {
        let rest = cursor.strip_prefix(&prefix);
        rest.expect("a cursor names its subscription").to_owned()
    };
    let positions = push.positions.iter();
    push.positions = positions.map(|(name, at)| (shorten(name), *at)).collect();
    push.cursor = shorten(&push.cursor);
    push
}

fn is_query(push: &PushRequest) -> bool {
    push.base.is_some_and(|base| base.offset == PROBE_OFFSET)
}

/// A shared record of which pod pushes which stream. A shard counts as a stream.
#[derive(Clone, Default)]
pub(super) struct PushTracker(Arc<Mutex<PushTrackerState>>);

#[derive(Default)]
struct PushTrackerState {
    /// The pods with a push in flight, per stream.
    in_flight: BTreeMap<String, Vec<usize>>,
    /// The number of accepted pushes per stream and pod.
    accepted: BTreeMap<(String, usize), u64>,
    /// The pod of the last accepted push, per stream.
    last: BTreeMap<String, usize>,
    takeovers: u64,
    contended: Option<String>,
}

/// Marks a push as in flight until it is dropped.
pub(super) struct InFlightPush {
    pushes: PushTracker,
    stream: String,
    pod: usize,
}

impl PushTracker {
    pub(super) fn start(&self, stream: &str, pod: usize) -> InFlightPush {
        let mut inner = self.0.lock();
        let pods = inner.in_flight.entry(stream.to_owned()).or_default();
        let is_contended = pods.iter().any(|other| *other != pod);
        pods.push(pod);
        if is_contended {
            inner.contended = Some(stream.to_owned());
        }
        InFlightPush {
            pushes: self.clone(),
            stream: stream.to_owned(),
            pod,
        }
    }

    /// Returns a stream that several pods pushed concurrently, if there was one.
    pub(super) fn contended_stream(&self) -> Option<String> {
        self.0.lock().contended.clone()
    }

    /// Returns the number of pushes of a stream that were accepted from a pod.
    pub(super) fn accepted_count(&self, stream: &str, pod: usize) -> u64 {
        self.0
            .lock()
            .accepted
            .get(&(stream.to_owned(), pod))
            .copied()
            .unwrap_or(0)
    }

    /// Returns the pod whose push of a stream was accepted last.
    pub(super) fn last(&self, stream: &str) -> Option<usize> {
        self.0.lock().last.get(stream).copied()
    }

    /// Returns how often consecutive accepted pushes came from different pods.
    pub(super) fn takeovers(&self) -> u64 {
        self.0.lock().takeovers
    }
}

impl InFlightPush {
    pub(super) fn record_accepted(&self) {
        let stream = self.stream.clone();
        let pod = self.pod;
        let mut inner = self.pushes.0.lock();
        let before = inner.last.insert(stream.clone(), pod);
        inner.takeovers += u64::from(before.is_some_and(|before| before != pod));
        *inner.accepted.entry((stream, pod)).or_default() += 1;
    }
}

impl Drop for InFlightPush {
    fn drop(&mut self) {
        let mut inner = self.pushes.0.lock();
        let pods = inner.in_flight.entry(self.stream.clone()).or_default();
        if let Some(index) = pods.iter().position(|pod| *pod == self.pod) {
            pods.remove(index);
        }
    }
}
