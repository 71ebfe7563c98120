//! [`AppendSession`]: pipelined appends that complete in order.
//!
//! A session has no gaps: once an append to a stream fails, every later append to that stream is
//! refused with `SESSION_BROKEN`. The caller resolves the failure and then starts a new session.
//! The session reconnects transparently:
//!
//! - An append that was refused without effect for a transient reason (no leader, overload) is
//!   resent in order, together with the appends after it.
//! - If the connection is lost, an append with a producer is resent with the same sequence number,
//!   and the Writer deduplicates it.
//! - If the connection is lost, an append without a producer may have been written. It fails with
//!   the effect `UNKNOWN` and is never resent. An append counts as in flight as soon as the
//!   connection has taken it, because an abandoned connection may still deliver it.
//! - This includes an append with a cursor or a condition. The caller may resend it in a new session,
//!   where a refusal can mean that the first attempt was written.
//!
//! A large append is [compressed](pb::AppendRequest::compress) on the caller's task. All limits count
//! its plain size.
//!
//! Connection age limits do not interrupt appends; see [`Options::call_age`].
//!
//! An append that times out fails with whatever is known about it at that point. Each successful
//! append restarts the timeout of the others, so that a slow link can still make progress.

mod coalesce;
mod queue;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::{Stream, StreamExt, TryFutureExt};
use parking_lot::Mutex;
use pyramid_protocol::limits::APPEND_BYTES_MAX;
use pyramid_protocol::pb::v1::append_response::Result as PbResponse;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_runtime::net::ConnectionAge;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Status;

pub use crate::append::coalesce::is_unconditional;
pub use crate::append::queue::{AppendObserver, AppendResult};
use crate::append::queue::{AppendQueue, UnackedAppend};
use crate::connection::{Client, ReplicaHandle, TIMEOUT_MAX};
use crate::retry::Retry;

/// The settings of an [`AppendSession`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The maximum number of unacknowledged appends, at least 1. Further appends wait.
    pub in_flight_max: usize,
    /// The maximum total size of unacknowledged appends, at least 1. One append is always admitted.
    pub in_flight_bytes_max: u32,
    /// The time after which an append fails. Each successful append of the session restarts the
    /// timeout of all appends that have not been refused.
    pub timeout: Duration,
    /// The age at which a call is drained and replaced. A Writer aborts a connection
    /// [`ConnectionAge::grace`] after sending `GOAWAY`, so calls that are younger than that are
    /// never aborted. It must be at least 1 ms.
    ///
    /// [`ConnectionAge::grace`]: pyramid_runtime::net::ConnectionAge::grace
    pub call_age: Duration,
    /// Whether small, [unconditional](is_unconditional) appends to one stream become one batch if
    /// they are queued at the same time. Each keeps its own result, and none waits for a later one.
    pub coalesce: bool,
    /// Whether appends are resent. If not, each completes with the result of its first attempt.
    pub resend: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            in_flight_max: 256,
            in_flight_bytes_max: 16 << 20,
            timeout: Duration::from_secs(30),
            // This leaves time for the responses to in-flight appends.
            call_age: ConnectionAge::default().grace / 2,
            coalesce: false,
            resend: true,
        }
    }
}

impl Options {
    /// Rejects limits with which no append would ever be sent, and caps those that would overflow.
    fn validated(self) -> Self {
        assert!(
            self.in_flight_bytes_max > 0,
            "in_flight_bytes_max must be at least 1"
        );
        assert!(
            self.call_age >= Duration::from_millis(1),
            "call_age must be at least 1 ms"
        );
        Self {
            in_flight_max: self.in_flight_max.clamp(1, Semaphore::MAX_PERMITS),
            timeout: self.timeout.min(TIMEOUT_MAX),
            call_age: self.call_age.min(TIMEOUT_MAX),
            ..self
        }
    }
}

/// An ordered sequence of appends. Dropping the session abandons its unacknowledged appends, which
/// may still be written.
#[derive(Debug)]
pub struct AppendSession {
    queue: mpsc::Sender<UnackedAppend>,
    slots: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
    options: Options,
    // Dropping the session aborts the driver task.
    _driver: JoinSet<()>,
}

/// An in-flight append. Dropping it does not cancel the append.
#[derive(Debug)]
pub struct PendingAppend {
    result: oneshot::Receiver<AppendResult>,
    has_producer: bool,
}

impl AppendSession {
    /// Creates a session that connects on its first append.
    ///
    /// # Panics
    ///
    /// Panics if [`Options::in_flight_bytes_max`] or [`Options::call_age`] is below its minimum.
    #[must_use]
    pub fn new(client: Client, options: Options) -> Self {
        let options = options.validated();
        let (sender, incoming) = mpsc::channel(options.in_flight_max);
        let mut tasks = JoinSet::new();
        tasks.spawn(SessionDriver::new(client, incoming, options.clone()).run());
        Self {
            queue: sender,
            slots: Arc::new(Semaphore::new(options.in_flight_max)),
            bytes: Arc::new(Semaphore::new(
                usize::try_from(options.in_flight_bytes_max).unwrap_or(Semaphore::MAX_PERMITS),
            )),
            options,
            _driver: tasks,
        }
    }

    /// Waits for capacity and then queues the append. Appends are written in the order of the
    /// calls.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, nothing was sent.
    pub async fn append(&self, request: pb::AppendRequest) -> PendingAppend {
        self.reserve(request.payload_len()).await.append(request)
    }

    /// Works like [`AppendSession::append`], and reports the course of the append to `observer`.
    pub async fn append_observed(
        &self,
        request: pb::AppendRequest,
        observer: Box<dyn AppendObserver>,
    ) -> PendingAppend {
        let reservation = self.reserve(request.payload_len()).await;
        AppendReservation {
            observer: Some(observer),
            ..reservation
        }
        .append(request)
    }

    /// Reserves capacity for an append of `payload_len` bytes. This method is cancel safe.
    pub(crate) async fn reserve(&self, payload_len: usize) -> AppendReservation<'_> {
        let bytes = u32::try_from(payload_len.min(APPEND_BYTES_MAX)).unwrap_or(u32::MAX);
        let bytes = bytes.clamp(1, self.options.in_flight_bytes_max);
        let slot = Arc::clone(&self.slots).acquire_owned().await;
        let bytes = Arc::clone(&self.bytes).acquire_many_owned(bytes).await;
        let permits = [
            slot.expect("the session's semaphores are never closed"),
            bytes.expect("the session's semaphores are never closed"),
        ];
        AppendReservation {
            session: self,
            permits,
            observer: None,
        }
    }
}

/// Reserved capacity for one append.
#[derive(Debug)]
pub(crate) struct AppendReservation<'a> {
    session: &'a AppendSession,
    permits: [tokio::sync::OwnedSemaphorePermit; 2],
    observer: Option<Box<dyn AppendObserver>>,
}

impl AppendReservation<'_> {
    /// Compresses and queues the append, without waiting.
    pub(crate) fn append(self, mut request: pb::AppendRequest) -> PendingAppend {
        request.compress();
        let (result, pending) = oneshot::channel();
        let has_producer = request.producer.is_some();
        let deadline = Instant::now() + self.session.options.timeout;
        let mut entry = UnackedAppend::new(request, result, deadline, self.permits, self.observer);
        if self.session.options.coalesce {
            entry.allow_merging();
        }
        // The channel has one slot per permit, so sending only fails if the driver has exited. The
        // entry is then dropped, and its `PendingAppend` reports the error.
        drop(self.session.queue.try_send(entry));
        PendingAppend {
            result: pending,
            has_producer,
        }
    }
}

impl Future for PendingAppend {
    type Output = AppendResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<AppendResult> {
        let result = ready!(Pin::new(&mut self.result).poll(cx));
        Poll::Ready(result.unwrap_or_else(|_gone| {
            let refusal = Refusal::unknown(Reason::Unavailable, "the append session was closed");
            Err(refusal.for_append(self.has_producer))
        }))
    }
}

/// The number of requests that may be buffered before the connection takes them.
const OUTGOING_LEN_MAX: usize = 16;

/// The task behind a session. It sends queued appends, dispatches the responses and reconnects
/// until the session is dropped.
struct SessionDriver {
    client: Client,
    incoming: mpsc::Receiver<UnackedAppend>,
    queue: AppendQueue,
    options: Options,
}

/// The reason why a call ended.
enum AppendCallOutcome {
    /// The session was dropped.
    Finished,
    /// The call reached its maximum age and has no appends in flight.
    MaxAgeReached,
    /// The Writer refused an append that may succeed on another connection. No unacknowledged
    /// append was written.
    Refused(Refusal),
    /// The connection broke, or a response timed out.
    ConnectionLost(Refusal),
}

/// The responses received on one call.
#[derive(Default)]
struct ReceivedResponses {
    count: usize,
    /// Whether at least one response was a success.
    has_success: bool,
}

impl SessionDriver {
    fn new(client: Client, incoming: mpsc::Receiver<UnackedAppend>, options: Options) -> Self {
        Self {
            client,
            incoming,
            queue: AppendQueue::new(options.resend),
            options,
        }
    }

    async fn run(mut self) {
        let mut retry = Retry::default();
        loop {
            if self.queue.is_empty() {
                match self.incoming.recv().await {
                    Some(entry) => self.enqueue(entry).await,
                    None => return,
                }
                continue;
            }
            let writer = self.client.writer();
            let (outgoing, queued) = mpsc::channel(OUTGOING_LEN_MAX);
            let requests = RequestStream::new(queued);
            let mut responses = Box::pin(start_call(&writer, requests.clone()));
            let mut received = ReceivedResponses::default();
            let end = tokio::select! {
                biased;
                end = self.drive_call(outgoing, &mut responses, &mut received) => end,
                refusal = writer.wait_until_unresponsive() => AppendCallOutcome::ConnectionLost(refusal),
            };
            // The requests must be closed explicitly. Otherwise the connection keeps sending them
            // after the response stream is dropped.
            let taken = requests.close();
            drop(responses);
            if received.has_success {
                retry.reset();
            }
            let (refusal, unacknowledged) = match end {
                AppendCallOutcome::Finished => return,
                AppendCallOutcome::MaxAgeReached => continue,
                AppendCallOutcome::Refused(refusal) => (refusal, 0),
                AppendCallOutcome::ConnectionLost(refusal) => {
                    (refusal, taken.saturating_sub(received.count))
                }
            };
            let delay = retry.record_failure(&writer, &refusal);
            let cause = retry.final_error(refusal);
            self.queue
                .handle_disconnect(unacknowledged, Instant::now(), &cause);
            if let Some(delay) = delay.filter(|_| !self.queue.is_empty()) {
                self.back_off(delay, &cause).await;
            }
        }
    }

    /// Queues `entry` and the appends that wait after it. This method is cancel safe once polled.
    async fn enqueue(&mut self, entry: UnackedAppend) {
        self.queue.push(entry);
        if self.options.coalesce {
            // Tasks that are ready to run get to queue their appends too.
            yield_now().await;
        }
        while let Ok(entry) = self.incoming.try_recv() {
            self.queue.push(entry);
        }
    }

    /// Sends requests and processes responses until the call has to end. This method is cancel
    /// safe.
    async fn drive_call(
        &mut self,
        outgoing: mpsc::Sender<pb::AppendRequest>,
        responses: &mut (impl Stream<Item = Result<pb::AppendResponse, Status>> + Unpin),
        received: &mut ReceivedResponses,
    ) -> AppendCallOutcome {
        let mut refused: Option<Refusal> = None;
        let mut open = true;
        let aged_at = Instant::now() + self.options.call_age;
        // Moving a timer is much cheaper than registering a new one in each iteration.
        let mut aged = pin!(sleep_until(aged_at));
        let mut timed_out = pin!(sleep_until(aged_at));
        loop {
            if let Some(refusal) = &refused
                && self.queue.needs_new_connection()
                && self.queue.sent() == 0
            {
                return AppendCallOutcome::Refused(refusal.clone());
            }
            let is_aged = Instant::now() >= aged_at;
            if is_aged && self.queue.sent() == 0 {
                return AppendCallOutcome::MaxAgeReached;
            }
            let may_send = open && !is_aged && self.queue.next_to_send().is_some();
            let deadline = self.queue.deadline();
            if let Some(deadline) = deadline.filter(|it| *it != timed_out.deadline()) {
                timed_out.as_mut().reset(deadline);
            }
            tokio::select! {
                biased;
                result = responses.next() => match result {
                    Some(Ok(pb::AppendResponse { result: Some(result) })) => {
                        let result = match result {
                            PbResponse::Appended(appended) => Ok(appended),
                            PbResponse::Refused(refusal) => Err(refusal),
                        };
                        if let Err(refusal) = &result && refused.is_none() {
                            refused = Some(refusal.clone());
                        }
                        received.count += 1;
                        received.has_success |= result.is_ok();
                        if result.is_ok() || !self.options.resend {
                            self.queue.extend_deadlines(Instant::now() + self.options.timeout);
                        }
                        if !self.queue.handle_response(result) {
                            return AppendCallOutcome::ConnectionLost(unavailable_refusal("the Writer sent a response without a request"));
                        }
                        if !self.queue.needs_new_connection() {
                            refused = None;
                        }
                    }
                    Some(Ok(pb::AppendResponse { result: None })) => {
                        return AppendCallOutcome::ConnectionLost(unavailable_refusal("the Writer sent an empty response"));
                    }
                    Some(Err(status)) => return match Refusal::from_trailer(&status) {
                        // The Writer acknowledged everything it wrote before it closed the call.
                        Some(end) if end.effect() == Effect::NoEffect => {
                            AppendCallOutcome::Refused(refused.unwrap_or(end))
                        }
                        Some(_) | None => AppendCallOutcome::ConnectionLost(Refusal::from_status(&status)),
                    },
                    None => return AppendCallOutcome::ConnectionLost(unavailable_refusal("the Writer closed the session")),
                },
                slot = outgoing.reserve(), if may_send => {
                    if let Ok(slot) = slot && let Some(request) = self.queue.start_request() {
                        slot.send(request);
                    } else {
                        // The call has ended. The response stream will report why.
                        open = false;
                    }
                }
                entry = self.incoming.recv() => match entry {
                    Some(entry) => self.enqueue(entry).await,
                    // The session was dropped.
                    None => return AppendCallOutcome::Finished,
                },
                () = &mut aged, if !is_aged => {}
                () = &mut timed_out, if deadline.is_some() => {
                    return AppendCallOutcome::ConnectionLost(unavailable_refusal("the Writer did not respond in time"));
                }
            }
        }
    }

    /// Backs off while still queueing new appends, then fails the expired ones with the reason for
    /// the backoff.
    async fn back_off(&mut self, pause: Duration, cause: &Refusal) {
        let until = Instant::now() + pause;
        while let Ok(Some(entry)) = timeout_at(until, self.incoming.recv()).await {
            self.queue.push(entry);
        }
        sleep(until.saturating_duration_since(Instant::now())).await;
        self.queue.handle_disconnect(0, Instant::now(), cause);
    }
}

/// The request stream of one call. The connection pulls from it whenever it has capacity, even
/// after the response stream is dropped, until [`RequestStream::close`] is called.
#[derive(Clone)]
struct RequestStream(Arc<Mutex<OutgoingRequests>>);

struct OutgoingRequests {
    /// The buffered requests, or `None` after closing.
    queued: Option<mpsc::Receiver<pb::AppendRequest>>,
    /// The number of requests that the connection has taken. Any of them may reach the Writer.
    taken: usize,
}

impl RequestStream {
    fn new(queued: mpsc::Receiver<pb::AppendRequest>) -> Self {
        Self(Arc::new(Mutex::new(OutgoingRequests {
            queued: Some(queued),
            taken: 0,
        })))
    }

    /// Discards the buffered requests and returns the number that the connection has taken.
    fn close(&self) -> usize {
        let mut outgoing = self.0.lock();
        outgoing.queued = None;
        outgoing.taken
    }
}

impl Stream for RequestStream {
    type Item = pb::AppendRequest;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut outgoing = self.0.lock();
        let Some(queued) = &mut outgoing.queued else {
            return Poll::Ready(None);
        };
        let request = ready!(queued.poll_recv(cx));
        outgoing.taken += usize::from(request.is_some());
        Poll::Ready(request)
    }
}

/// Starts an `Append` call and returns its responses. If connecting fails, no requests are taken.
fn start_call(
    writer: &ReplicaHandle,
    requests: RequestStream,
) -> impl Stream<Item = Result<pb::AppendResponse, Status>> + use<> {
    let writer = writer.clone();
    async move { writer.append_client().await?.append(requests).await }
        .map_ok(tonic::Response::into_inner)
        .try_flatten_stream()
}

fn unavailable_refusal(message: &str) -> Refusal {
    Refusal::unknown(Reason::Unavailable, message)
}
