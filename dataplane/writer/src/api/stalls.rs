//! Keeps stalled sessions from using up the HTTP/2 receive window of their connection.
//!
//! A session stops reading while its appends wait for the log, or while its client does not consume
//! responses. Its unread requests then occupy the window that all calls of the connection share.
//! Only `STALLED_SESSIONS_MAX` sessions per connection may do that. A further one loses its
//! unread requests, and is closed with a retryable refusal after its outstanding responses.
//!
//! A window that covers all calls is no alternative: HTTP/2 buffers small frames in proportion to
//! it, at a multiple of their size.

use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::task::AtomicWaker;
use http_body::{Body as _, Frame};
use parking_lot::Mutex;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;

/// The interval between checks. A stall is detected by the second one.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A check reads up to this much ahead. A session with fewer unread bytes occupies no window.
const READ_AHEAD_BYTES: usize = 16 << 10;

/// The request body of a session, with a task that checks it for stalls.
pub(super) struct SessionBody {
    input: Arc<Mutex<SessionInput>>,
    _checks: JoinSet<()>,
}

struct SessionInput {
    body: Body,
    /// The bytes that checks have read, and the session has not.
    ahead: Vec<u8>,
    /// The error that follows `ahead`.
    error: Option<Status>,
    arrival: Arc<DataWaker>,
    /// The waker of `arrival`. The session and the checks both poll with it, because the body keeps
    /// only the last one.
    waker: Waker,
    /// The session's place among the stalled ones of its connection.
    slot: Option<OwnedSemaphorePermit>,
}

/// Wakes the session and its checks when data arrives, so that an idle session needs no timer.
#[derive(Default)]
struct DataWaker {
    session: AtomicWaker,
    checks: Notify,
}

impl Wake for DataWaker {
    fn wake(self: Arc<Self>) {
        self.session.wake();
        self.checks.notify_one();
    }
}

impl SessionBody {
    /// Wraps `body`. `slots` limits the stalled sessions of its connection.
    pub(super) fn new(body: Body, slots: Arc<Semaphore>) -> Self {
        let arrival = Arc::<DataWaker>::default();
        let input = SessionInput {
            body,
            ahead: Vec::new(),
            error: None,
            arrival: Arc::clone(&arrival),
            waker: Arc::clone(&arrival).into(),
            slot: None,
        };
        let input = Arc::new(Mutex::new(input));
        let checked = Arc::downgrade(&input);
        let mut checks = JoinSet::new();
        checks.spawn(async move {
            loop {
                sleep(CHECK_INTERVAL).await;
                let Some(is_idle) = checked.upgrade().map(|input| input.lock().check(&slots))
                else {
                    return;
                };
                if is_idle {
                    arrival.checks.notified().await;
                }
            }
        });
        Self {
            input,
            _checks: checks,
        }
    }
}

impl SessionInput {
    /// The session is stalled if it has not taken what the previous check read ahead. Returns whether
    /// the body has no more data.
    fn check(&mut self, slots: &Arc<Semaphore>) -> bool {
        if self.ahead.len() < READ_AHEAD_BYTES {
            self.read_ahead();
            return self.ahead.len() < READ_AHEAD_BYTES;
        }
        if self.slot.is_none() {
            self.slot = Arc::clone(slots).try_acquire_owned().ok();
            if self.slot.is_none() {
                // Dropping the body returns its share of the window, also for later data.
                self.body = Body::empty();
                self.ahead = Vec::new();
                let text = "too many sessions of this connection are waiting; retry";
                self.error = Some(Refusal::new(Reason::ResourceExhausted, text).into());
            }
        }
        false
    }

    fn read_ahead(&mut self) {
        let mut cx = Context::from_waker(&self.waker);
        while self.ahead.len() < READ_AHEAD_BYTES {
            match Pin::new(&mut self.body).poll_frame(&mut cx) {
                // Request trailers are ignored.
                Poll::Ready(Some(Ok(frame))) => {
                    self.ahead
                        .extend_from_slice(&frame.into_data().unwrap_or_default());
                }
                Poll::Ready(Some(Err(status))) => {
                    self.body = Body::empty();
                    self.error = Some(status);
                }
                Poll::Ready(None) => {
                    self.body = Body::empty();
                    return;
                }
                Poll::Pending => return,
            }
        }
    }
}

impl http_body::Body for SessionBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut input = self.input.lock();
        if !input.ahead.is_empty() {
            input.slot = None;
            return Poll::Ready(Some(Ok(Frame::data(take(&mut input.ahead).into()))));
        }
        if let Some(status) = input.error.take() {
            return Poll::Ready(Some(Err(status)));
        }
        let SessionInput {
            body,
            arrival,
            waker,
            ..
        } = &mut *input;
        arrival.session.register(cx.waker());
        Pin::new(body).poll_frame(&mut Context::from_waker(waker))
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};
    use http_body_util::{BodyStream, StreamBody};

    use super::*;

    /// Returns the body of a session that has received `len` bytes, and gets no more.
    fn session(len: usize, slots: &Arc<Semaphore>) -> BodyStream<SessionBody> {
        let frame = Ok::<_, Status>(Frame::data(Bytes::from(vec![7; len])));
        let body = Body::new(StreamBody::new(
            stream::iter([frame]).chain(stream::pending()),
        ));
        BodyStream::new(SessionBody::new(body, Arc::clone(slots)))
    }

    async fn next_len(session: &mut BodyStream<SessionBody>) -> Result<usize, Reason> {
        match session.next().await.unwrap() {
            Ok(frame) => Ok(frame.into_data().unwrap().len()),
            Err(status) => Err(Refusal::from_status(&status).reason()),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stalled_session_without_a_slot_is_refused() {
        let slots = Arc::new(Semaphore::new(1));
        let mut first = session(READ_AHEAD_BYTES, &slots);
        sleep(CHECK_INTERVAL * 3).await;
        let [mut stalled, mut prompt] = [(); 2].map(|()| session(READ_AHEAD_BYTES, &slots));
        let mut small = session(READ_AHEAD_BYTES - 1, &slots);
        sleep(CHECK_INTERVAL * 3 / 2).await;
        assert_eq!(next_len(&mut prompt).await, Ok(READ_AHEAD_BYTES));
        sleep(CHECK_INTERVAL * 10).await;
        assert_eq!(next_len(&mut stalled).await, Err(Reason::ResourceExhausted));
        assert_eq!(next_len(&mut small).await, Ok(READ_AHEAD_BYTES - 1));
        assert_eq!(slots.available_permits(), 0);
        assert_eq!(next_len(&mut first).await, Ok(READ_AHEAD_BYTES));
        assert_eq!(slots.available_permits(), 1);
    }
}
