//! Accounts for the requests that a session has not read yet.
//!
//! A session stops reading while its appends wait for the log, or while its client does not consume
//! responses. HTTP/2 then buffers up to a receive window, and does not reveal how much. A task
//! therefore reads ahead shortly after data arrives:
//!
//! | Unread | Charged |
//! | --- | --- |
//! | less than [`READ_AHEAD_BYTES`] | the buffer that holds it |
//! | more | also the call's window, up to that of the connection |
//! | more, and the session gets no window | the buffer, into which all data is then read |
//!
//! A session gets no window if its tenant has no memory for it, or if it has stalled beside
//! [`STALLED_SESSIONS_MAX`] others, and would block the other calls of its connection. If the buffer
//! cannot grow either, the session loses its unread requests, and ends with a retryable refusal
//! after its outstanding responses.
//!
//! A window that covers all calls is no alternative: HTTP/2 buffers small frames in proportion to
//! it, at a multiple of their size.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::task::AtomicWaker;
use http_body::{Body as _, Frame};
use parking_lot::Mutex;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_runtime::net::{SERVER_CONNECTION_WINDOW_BYTES, SERVER_STREAM_WINDOW_BYTES};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;
use tonic::body::Body;

use crate::memory::{MemoryAccount, MemoryReservation};
use crate::pool::Pool;

/// The time that a session has to read new data itself. Only what the network delivers within it
/// is not charged.
const CHECK_DELAY: Duration = Duration::from_millis(10);

/// A session is stalled if it has left data unread for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A session with fewer unread bytes occupies no window.
const READ_AHEAD_BYTES: usize = 16 << 10;

/// The maximum unread bytes of a session that gets no window.
const BUFFER_BYTES_MAX: usize = 1 << 20;

/// The receive window of a call.
const WINDOW_BYTES: usize = SERVER_STREAM_WINDOW_BYTES as usize;

/// The number of such windows that fill the window of a connection.
const WINDOWS_MAX: usize = SERVER_CONNECTION_WINDOW_BYTES as usize / WINDOW_BYTES;

/// The number of stalled sessions per connection that keep their windows.
const STALLED_SESSIONS_MAX: usize = WINDOWS_MAX * 3 / 4;

/// The receive window of a connection. Clones share it.
#[derive(Clone, Default)]
pub(super) struct ConnectionWindow(Arc<Mutex<WindowUsage>>);

#[derive(Default)]
struct WindowUsage {
    sessions: usize,
    stalled_sessions: usize,
    /// One window for each session, up to [`WINDOWS_MAX`].
    reservations: Vec<MemoryReservation>,
}

/// Allows a session to leave data in the window of its connection.
struct WindowPermit {
    window: ConnectionWindow,
    is_stalled: bool,
}

impl ConnectionWindow {
    fn acquire(&self, account: &MemoryAccount, pool: Pool) -> Option<WindowPermit> {
        let mut usage = self.0.lock();
        if usage.sessions < WINDOWS_MAX {
            usage
                .reservations
                .push(account.reserve(pool, WINDOW_BYTES).ok()?);
        }
        usage.sessions += 1;
        Some(WindowPermit {
            window: self.clone(),
            is_stalled: false,
        })
    }
}

impl WindowPermit {
    /// Returns the permit in its new state, or `None` if too many sessions are stalled.
    fn with_stalled(mut self, is_stalled: bool) -> Option<Self> {
        let mut usage = self.window.0.lock();
        let others = usage.stalled_sessions - usize::from(self.is_stalled);
        self.is_stalled = is_stalled && others < STALLED_SESSIONS_MAX;
        usage.stalled_sessions = others + usize::from(self.is_stalled);
        drop(usage);
        (self.is_stalled == is_stalled).then_some(self)
    }
}

impl Drop for WindowPermit {
    fn drop(&mut self) {
        let usage = &mut *self.window.0.lock();
        usage.sessions -= 1;
        usage.stalled_sessions -= usize::from(self.is_stalled);
        usage.reservations.truncate(usage.sessions);
    }
}

/// The request body of a session, with the task that reads ahead.
pub(super) struct SessionBody {
    input: Arc<Mutex<SessionInput>>,
    _checks: JoinSet<()>,
}

struct SessionInput {
    body: Body,
    account: MemoryAccount,
    pool: Pool,
    window: ConnectionWindow,
    permit: Option<WindowPermit>,
    ahead: Option<ReadAhead>,
    /// The error that follows `ahead`.
    error: Option<Status>,
    arrival: Arc<DataWaker>,
    /// The waker of `arrival`. The session and the checks both poll with it, because the body keeps
    /// only the last one.
    waker: Waker,
}

/// The bytes that checks have read. They stay charged until the session has processed them.
struct ReadAhead {
    bytes: Vec<u8>,
    memory: MemoryReservation,
    stalls_at: Instant,
}

impl AsRef<[u8]> for ReadAhead {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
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
    /// Wraps `body`, and charges its unread data to `pool`.
    pub(super) fn new(
        body: Body,
        window: ConnectionWindow,
        account: MemoryAccount,
        pool: Pool,
    ) -> Self {
        let arrival = Arc::<DataWaker>::default();
        let input = SessionInput {
            body,
            account,
            pool,
            window,
            permit: None,
            ahead: None,
            error: None,
            arrival: Arc::clone(&arrival),
            waker: Arc::clone(&arrival).into(),
        };
        let input = Arc::new(Mutex::new(input));
        let checked = Arc::downgrade(&input);
        let mut checks = JoinSet::new();
        checks.spawn(async move {
            loop {
                sleep(CHECK_DELAY).await;
                let Some(next_at) = checked.upgrade().map(|input| input.lock().check()) else {
                    return;
                };
                let changed = arrival.checks.notified();
                match next_at {
                    Some(at) => timeout_at(at, changed).await.unwrap_or_default(),
                    None => changed.await,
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
    /// Reads ahead until HTTP/2 holds no more data, or a permit covers it. Returns when to check
    /// again if nothing else happens.
    fn check(&mut self) -> Option<Instant> {
        loop {
            if let Some(ahead) = &self.ahead
                && ahead.bytes.len() >= READ_AHEAD_BYTES
            {
                let is_stalled = ahead.stalls_at <= Instant::now();
                let permit = self
                    .permit
                    .take()
                    .or_else(|| self.window.acquire(&self.account, self.pool));
                self.permit = permit.and_then(|it| it.with_stalled(is_stalled));
                if self.permit.is_some() {
                    return (!is_stalled).then_some(ahead.stalls_at);
                }
            }
            match self.poll_body() {
                // Request trailers are ignored.
                Poll::Ready(Some(Ok(frame))) => {
                    if let Err(refusal) = self.buffer(&frame.into_data().unwrap_or_default()) {
                        // Dropping the body returns its share of the window, also for later data.
                        self.body = Body::empty();
                        self.ahead = None;
                        self.error = Some(refusal.into());
                    }
                }
                Poll::Ready(Some(Err(status))) => self.error = Some(status),
                Poll::Ready(None) | Poll::Pending => return None,
            }
        }
    }

    fn buffer(&mut self, data: &[u8]) -> Result<(), Refusal> {
        let ahead = self.ahead.get_or_insert_with(|| ReadAhead {
            bytes: Vec::new(),
            memory: self.account.track(self.pool, 0),
            stalls_at: Instant::now() + STALL_TIMEOUT,
        });
        let len = ahead.bytes.len() + data.len();
        if len > BUFFER_BYTES_MAX {
            let text = "too many sessions of this connection are waiting; retry";
            return Err(Refusal::new(Reason::ResourceExhausted, text));
        }
        let capacity = len.next_power_of_two();
        ahead.memory.grow(capacity)?;
        ahead.bytes.reserve_exact(capacity - ahead.bytes.len());
        ahead.bytes.extend_from_slice(data);
        Ok(())
    }

    /// Polls the body, and gives up the window once it is empty.
    fn poll_body(&mut self) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(&mut Context::from_waker(&self.waker));
        match polled {
            Poll::Ready(Some(Ok(_))) => return polled,
            Poll::Ready(Some(Err(_)) | None) => self.body = Body::empty(),
            Poll::Pending => {}
        }
        self.permit = None;
        polled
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
        if let Some(ahead) = input.ahead.take() {
            input.arrival.checks.notify_one();
            return Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(ahead)))));
        }
        if let Some(status) = input.error.take() {
            return Poll::Ready(Some(Err(status)));
        }
        input.arrival.session.register(cx.waker());
        input.poll_body()
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _, stream};
    use http_body_util::{BodyStream, StreamBody};
    use pyramid_runtime::net::Peer;

    use super::*;
    use crate::memory::{ClientMemory, MemoryShares};

    struct TestConnection {
        memory: Arc<ClientMemory>,
        account: MemoryAccount,
        window: ConnectionWindow,
    }

    impl TestConnection {
        fn with_memory(bytes: usize) -> Self {
            let shares = MemoryShares {
                calls: bytes as u64,
                ..MemoryShares::of(0)
            };
            let memory = ClientMemory::new(&shares, 1, Arc::default());
            Self {
                account: memory.account(&Peer::default()),
                memory,
                window: ConnectionWindow::default(),
            }
        }

        /// Returns the body of a session that has received `len` bytes, after its first check.
        async fn session(&self, len: usize) -> BodyStream<SessionBody> {
            let frames = (0..len).step_by(READ_AHEAD_BYTES).map(move |start| {
                let data = vec![7; READ_AHEAD_BYTES.min(len - start)];
                Ok::<_, Status>(Frame::data(Bytes::from(data)))
            });
            let body = Body::new(StreamBody::new(
                stream::iter(frames).chain(stream::pending()),
            ));
            let body =
                SessionBody::new(body, self.window.clone(), self.account.clone(), Pool::Calls);
            sleep(CHECK_DELAY * 2).await;
            BodyStream::new(body)
        }

        fn used(&self) -> usize {
            self.memory.used(Pool::Calls).0
        }
    }

    /// Reads all that has arrived, and returns its length.
    fn read(session: &mut BodyStream<SessionBody>) -> Result<usize, Reason> {
        let mut len = 0;
        while let Some(frame) = session.next().now_or_never() {
            let frame = frame
                .unwrap()
                .map_err(|it| Refusal::from_status(&it).reason())?;
            len += frame.into_data().unwrap().len();
        }
        Ok(len)
    }

    #[tokio::test(start_paused = true)]
    async fn window_is_charged_only_while_it_may_hold_data() {
        let connection = TestConnection::with_memory(1 << 30);
        for (len, charged) in [
            (0, 0),
            (100, 128),
            (READ_AHEAD_BYTES - 1, READ_AHEAD_BYTES),
            (READ_AHEAD_BYTES, READ_AHEAD_BYTES + WINDOW_BYTES),
            (WINDOW_BYTES, READ_AHEAD_BYTES + WINDOW_BYTES),
        ] {
            let mut session = connection.session(len).await;
            assert_eq!(connection.used(), charged, "{len}");
            assert_eq!((read(&mut session), connection.used()), (Ok(len), 0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connection_is_charged_at_most_its_own_window() {
        let connection = TestConnection::with_memory(1 << 30);
        let mut sessions = Vec::new();
        for _ in 0..=WINDOWS_MAX {
            sessions.push(connection.session(WINDOW_BYTES).await);
        }
        for windows in [WINDOWS_MAX, WINDOWS_MAX, WINDOWS_MAX - 1] {
            assert_eq!(
                connection.used(),
                windows * WINDOW_BYTES + sessions.len() * READ_AHEAD_BYTES
            );
            drop(sessions.remove(0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unread_data_beyond_the_share_is_refused() {
        let share = WINDOW_BYTES / 2;
        let connection = TestConnection::with_memory(share);
        assert_eq!(read(&mut connection.session(share).await), Ok(share));
        let mut refused = connection.session(share + 1).await;
        assert_eq!(
            (connection.used(), read(&mut refused)),
            (0, Err(Reason::ResourceExhausted))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stalled_session_without_a_slot_is_refused() {
        let connection = TestConnection::with_memory(1 << 30);
        let large = BUFFER_BYTES_MAX + 1;
        let mut first = Vec::new();
        for _ in 0..STALLED_SESSIONS_MAX {
            first.push(connection.session(large).await);
        }
        sleep(STALL_TIMEOUT * 2).await;
        let mut stalled = connection.session(large).await;
        let mut small = connection.session(BUFFER_BYTES_MAX).await;
        let mut prompt = connection.session(large).await;
        sleep(STALL_TIMEOUT * 9 / 10).await;
        assert_eq!(read(&mut prompt), Ok(large));
        sleep(STALL_TIMEOUT).await;
        assert_eq!(read(&mut stalled), Err(Reason::ResourceExhausted));
        assert_eq!(read(&mut small), Ok(BUFFER_BYTES_MAX));
        for session in &mut first {
            assert_eq!(read(session), Ok(large));
        }
        assert_eq!(connection.window.0.lock().stalled_sessions, 0);
    }
}
