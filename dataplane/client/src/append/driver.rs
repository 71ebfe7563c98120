//! The task of a session: one connection after the other, until the session is dropped.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::{Stream, StreamExt, TryFutureExt};
use pyramid_protocol::pb::v1::append_response::Answer as PbAnswer;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Status;

use crate::append::Options;
use crate::append::queue::{Entry, Queue};
use crate::connection::{Client, RETRY, Writer, wait};

/// Requests handed to the connection that it has not taken yet.
const OUTGOING_LEN_MAX: usize = 16;

/// Sends what is queued and hands out the answers.
pub(crate) struct Driver {
    client: Client,
    incoming: mpsc::Receiver<Entry>,
    queue: Queue,
    timeout: Duration,
    call_age: Duration,
}

/// Why a connection was given up.
enum End {
    /// The session was dropped or has nothing more to do.
    Finished,
    /// All that was sent is answered, and the call is old.
    Aged,
    /// Something was refused that may succeed over another connection, and nothing without an answer was
    /// written.
    Refused(Refusal),
    /// The connection broke, or an answer did not come in time.
    Lost(Refusal),
}

/// What one connection has brought.
#[derive(Default)]
struct Seen {
    answers: usize,
    /// One of them was a success.
    appended: bool,
}

impl Driver {
    pub(crate) fn new(client: Client, incoming: mpsc::Receiver<Entry>, options: &Options) -> Self {
        let Options { timeout, call_age, .. } = *options;
        Self { client, incoming, queue: Queue::default(), timeout, call_age }
    }

    pub(crate) async fn run(mut self) {
        let mut backoff = RETRY;
        loop {
            if self.queue.is_empty() {
                match self.incoming.recv().await {
                    Some(entry) => self.queue.push(entry),
                    None => return,
                }
                continue;
            }
            let writer = self.client.writer();
            let (outgoing, queued) = mpsc::channel(OUTGOING_LEN_MAX);
            let requests = Requests::new(queued);
            let mut answers = Box::pin(call(&writer, requests.clone()));
            let mut seen = Seen::default();
            let end = self.connection(outgoing, &mut answers, &mut seen).await;
            // Without an end of their own, the requests would outlive the answers: the connection
            // continues to send them.
            let taken = requests.close();
            drop(answers);
            if seen.appended {
                backoff.reset();
            }
            let (refusal, unanswered) = match end {
                End::Finished => return,
                End::Aged => continue,
                End::Refused(refusal) => (refusal, 0),
                End::Lost(refusal) => (refusal, taken.saturating_sub(seen.answers)),
            };
            writer.failed(&refusal);
            self.queue.disconnected(unanswered, Instant::now(), &refusal);
            if !self.queue.is_empty() {
                self.pause(wait(&refusal, &mut backoff, self.client.entropy()), &refusal).await;
            }
        }
    }

    /// One connection: sends, and takes answers, until one of them has nothing more to do.
    async fn connection(
        &mut self,
        outgoing: mpsc::Sender<pb::AppendRequest>,
        answers: &mut (impl Stream<Item = Result<pb::AppendResponse, Status>> + Unpin),
        seen: &mut Seen,
    ) -> End {
        let mut refused: Option<Refusal> = None;
        let (mut open, aged_at) = (true, Instant::now() + self.call_age);
        loop {
            if let Some(refusal) = &refused
                && self.queue.needs_new_connection()
                && self.queue.sent() == 0
            {
                return End::Refused(refusal.clone());
            }
            let is_aged = Instant::now() >= aged_at;
            if is_aged && self.queue.sent() == 0 {
                return End::Aged;
            }
            let to_send = self.queue.next_to_send().filter(|_| !is_aged).cloned();
            let deadline = self.queue.deadline();
            tokio::select! {
                biased;
                answer = answers.next() => match answer {
                    Some(Ok(pb::AppendResponse { answer: Some(answer) })) => {
                        let answer = match answer {
                            PbAnswer::Appended(appended) => Ok(appended),
                            PbAnswer::Refused(refusal) => Err(refusal),
                        };
                        if let Err(refusal) = &answer && refused.is_none() {
                            refused = Some(refusal.clone());
                        }
                        seen.answers += 1;
                        if answer.is_ok() {
                            seen.appended = true;
                            self.queue.extend_deadlines(Instant::now() + self.timeout);
                        }
                        if !self.queue.answered(answer) {
                            return End::Lost(broken("the Writer answered what nobody asked"));
                        }
                        if !self.queue.needs_new_connection() {
                            refused = None;
                        }
                    }
                    Some(Ok(pb::AppendResponse { answer: None })) => {
                        return End::Lost(broken("the Writer gave an empty answer"));
                    }
                    Some(Err(status)) => return match Refusal::from_trailer(&status) {
                        // The Writer has answered all that it wrote before it ended the call.
                        Some(end) if end.effect() == Effect::NoEffect => {
                            End::Refused(refused.unwrap_or(end))
                        }
                        Some(_) | None => End::Lost(Refusal::from_status(&status)),
                    },
                    None => return End::Lost(broken("the Writer ended the session")),
                },
                place = outgoing.reserve(), if open && to_send.is_some() => {
                    match (place, to_send) {
                        (Ok(place), Some(request)) => {
                            place.send(request);
                            self.queue.mark_sent();
                        }
                        // The call has ended; its end comes out of `answers`.
                        _ => open = false,
                    }
                }
                entry = self.incoming.recv() => match entry {
                    Some(entry) => self.queue.push(entry),
                    // Nobody waits for the answers any more.
                    None => return End::Finished,
                },
                () = sleep_until(aged_at), if !is_aged => {}
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    return End::Lost(broken("the Writer did not answer in time"));
                }
            }
        }
    }

    /// Waits, but goes on taking what is appended and answering what has run out of time, with the
    /// reason of the wait.
    async fn pause(&mut self, pause: Duration, why: &Refusal) {
        let until = Instant::now() + pause;
        while let Ok(Some(entry)) = timeout_at(until, self.incoming.recv()).await {
            self.queue.push(entry);
        }
        sleep(until.saturating_duration_since(Instant::now())).await;
        self.queue.disconnected(0, Instant::now(), why);
    }
}

/// The requests of one call. The connection takes them when it has room, also after the answers to
/// the call are dropped, until [`Requests::close`].
#[derive(Clone)]
struct Requests(Arc<Mutex<Outgoing>>);

struct Outgoing {
    /// `None` once the requests are closed.
    queued: Option<mpsc::Receiver<pb::AppendRequest>>,
    /// How many requests the connection has taken: the Writer may get each of them.
    taken: usize,
}

impl Requests {
    fn new(queued: mpsc::Receiver<pb::AppendRequest>) -> Self {
        Self(Arc::new(Mutex::new(Outgoing { queued: Some(queued), taken: 0 })))
    }

    /// Drops the requests that the connection has not taken, and returns how many it has taken.
    fn close(&self) -> usize {
        let mut outgoing = self.lock();
        outgoing.queued = None;
        outgoing.taken
    }

    fn lock(&self) -> MutexGuard<'_, Outgoing> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Stream for Requests {
    type Item = pb::AppendRequest;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut outgoing = self.lock();
        let Some(queued) = &mut outgoing.queued else { return Poll::Ready(None) };
        let request = ready!(queued.poll_recv(cx));
        outgoing.taken += usize::from(request.is_some());
        Poll::Ready(request)
    }
}

/// The answers of one call of `Append`. A connection that never came about takes no requests.
fn call(
    writer: &Writer,
    requests: Requests,
) -> impl Stream<Item = Result<pb::AppendResponse, Status>> + use<> {
    let mut calls = writer.calls();
    async move { calls.append(requests).await }
        .map_ok(tonic::Response::into_inner)
        .try_flatten_stream()
}

fn broken(message: &str) -> Refusal {
    Refusal::unknown(Reason::Unavailable, message)
}
