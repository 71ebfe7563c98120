//! Admits the requests of one connection, and decides when the connection is closed.
//!
//! HTTP/1.1 cannot announce that an idle connection closes, so an append that is sent at that moment
//! fails with an unknown outcome. Idle connections are therefore closed only to make room.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Method, Version};
use axum::response::Response;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use pyramid_protocol::pb::v1::Refusal;
use pyramid_runtime::Reservation;
use pyramid_runtime::net::AcceptedConnection;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::http::header_bytes;
use super::limits::{Limits, STALL_TIMEOUT};
use super::upload::Upload;

/// The time from the first byte of a request to the end of its headers.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of one read. A read of 16 KiB would double hyper's buffer, which never shrinks while the
/// connection is idle.
const READ_BYTES_MAX: u64 = (16 << 10) - 1;
/// The first bytes of an HTTP/2 connection.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Counts the requests that keep one connection busy. Clones share the count.
#[derive(Clone)]
pub(super) struct Activity {
    limits: Arc<Limits>,
    requests: watch::Sender<Requests>,
}

struct Requests {
    count: usize,
    /// When the last request ended, or else when the connection was opened.
    ended_at: Instant,
}

/// Keeps a connection busy until it is dropped.
pub(super) struct BusyGuard(watch::Sender<Requests>);

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.send_modify(|requests| {
            requests.count -= 1;
            requests.ended_at = Instant::now();
        });
    }
}

/// The body of an `Append` call, which bypasses tonic as an extension of the request. tonic would
/// buffer messages outside of the memory limit.
#[derive(Clone)]
pub(super) struct AppendBody(Arc<Mutex<Option<(Upload, BusyGuard)>>>);

impl AppendBody {
    pub(super) fn take(&self) -> Option<(Upload, BusyGuard)> {
        self.0.lock().take()
    }
}

/// An admitted request.
pub(super) struct Call {
    limits: Arc<Limits>,
    busy: BusyGuard,
    is_read: bool,
    /// The memory of an HTTP/2 call. That of an HTTP/1.1 request is part of its connection.
    reservation: Option<Reservation>,
    _wait: Option<Reservation>,
}

impl Activity {
    pub(super) fn new(limits: Arc<Limits>) -> Self {
        Self {
            limits,
            requests: watch::Sender::new(Requests {
                count: 0,
                ended_at: Instant::now(),
            }),
        }
    }

    /// Admits a request, and limits the time and memory that the body of a gRPC call may take.
    pub(super) fn admit(
        &self,
        request: Request,
        is_grpc: bool,
    ) -> Result<(Call, Request), Refusal> {
        let (mut head, body) = request.into_parts();
        let is_http2 = head.version >= Version::HTTP_2;
        let head_bytes = head.uri.path_and_query().map_or(0, |it| it.as_str().len());
        let admit_call = || {
            self.limits
                .admit_call(head_bytes + header_bytes(&head.headers))
        };
        let reservation = is_http2.then(admit_call).transpose()?;
        let name = head.uri.path().rsplit('/').next().unwrap_or_default();
        // The path of a stream ends with its name, which can be that of an operation.
        let is_stream = head.uri.path().strip_prefix("/v1/streams/") == Some(name);
        let name = if is_stream { "" } else { name };
        let is_wait = matches!(name, "WaitApplied" | "applied");
        let call = Call {
            limits: Arc::clone(&self.limits),
            busy: self.busy(),
            is_read: name == "Read" || (name == "records" && head.method == Method::GET),
            reservation,
            _wait: is_wait.then(|| self.limits.admit_wait()).transpose()?,
        };
        // A reflection call may be idle between its requests, and does not keep the connection busy.
        let body = if !is_grpc || name == "ServerReflectionInfo" {
            body
        } else if name == "Append" {
            let parts = (Upload::grpc(body, Arc::clone(&self.limits)), self.busy());
            head.extensions
                .insert(AppendBody(Arc::new(Mutex::new(Some(parts)))));
            Body::empty()
        } else {
            Upload::grpc(body, Arc::clone(&self.limits)).into_body()
        };
        Ok((call, Request::from_parts(head, body)))
    }

    /// Completes when the connection is idle and has lost its `reservation` to another client.
    pub(super) async fn evicted(&self, reservation: &mut Reservation) {
        let mut requests = self.requests.subscribe();
        loop {
            drop(requests.wait_for(|requests| requests.count == 0).await);
            let ended_at = requests.borrow().ended_at;
            // Requests do not interrupt this sleep, or each would wake the connection's task twice.
            sleep_until(ended_at + STALL_TIMEOUT).await;
            tokio::select! {
                biased;
                _changed = requests.changed() => {}
                () = reservation.reclaimed_after(Duration::ZERO) => return,
            }
        }
    }

    /// Completes at once if the connection is idle, and otherwise after its last responses had time
    /// to leave.
    pub(super) async fn drained(&self) {
        if self.is_busy() {
            drop(
                self.requests
                    .subscribe()
                    .wait_for(|requests| requests.count == 0)
                    .await,
            );
            sleep(STALL_TIMEOUT).await;
        }
    }

    fn is_busy(&self) -> bool {
        self.requests.borrow().count > 0
    }

    fn busy(&self) -> BusyGuard {
        self.requests.send_modify(|requests| requests.count += 1);
        BusyGuard(self.requests.clone())
    }
}

impl Call {
    /// Keeps the call open until the body of its response is dropped. Only a read keeps the
    /// connection busy for that long: reads are limited in number, and unread responses are not.
    pub(super) fn finish(self, mut response: Response) -> Response {
        // This frees a connection without any risk for its client.
        if self.reservation.is_none() && self.limits.clients().is_contended() {
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let is_read = self.is_read && response.status().is_success();
        let guards = (self.reservation, is_read.then_some(self.busy));
        // Unlike other adapters, this one keeps the length of the body.
        let keep_guards = move |error: axum::Error| {
            let _guards = &guards;
            error
        };
        response.map(|body| Body::new(body.map_err(keep_guards)))
    }
}

/// A connection that fails if the headers of a request stay unfinished. hyper's own timeout would
/// also close idle connections.
pub(super) struct HeadTimeout {
    io: AcceptedConnection,
    activity: Activity,
    /// HTTP/2 needs no timeout, because a client cannot answer pings in the middle of its headers.
    is_http2: bool,
    /// Runs from the first byte that arrives on an idle connection until a request or a response.
    timer: Option<Pin<Box<Sleep>>>,
}

impl HeadTimeout {
    pub(super) fn new(io: AcceptedConnection, activity: Activity) -> Self {
        Self {
            io,
            activity,
            is_http2: false,
            timer: None,
        }
    }
}

impl AsyncRead for HeadTimeout {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = Pin::new(&mut (&mut this.io).take(READ_BYTES_MAX)).poll_read(cx, buf);
        this.is_http2 |= buf.filled() == HTTP2_PREFACE;
        if this.is_http2 || this.activity.is_busy() {
            this.timer = None;
        } else if read.is_ready() {
            this.timer
                .get_or_insert_with(|| Box::pin(sleep(HEAD_TIMEOUT)));
        } else if this
            .timer
            .as_mut()
            .is_some_and(|timer| timer.as_mut().poll(cx).is_ready())
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        read
    }
}

impl AsyncWrite for HeadTimeout {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.timer = None;
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.timer = None;
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;

    use pyramid_runtime::Budget;
    use tokio::task::JoinSet;

    use super::*;
    use crate::memory::{DEFAULT_MEMORY_BYTES, MemoryShares};

    #[tokio::test(start_paused = true)]
    async fn requests_delay_the_eviction_without_waking_it() {
        let limits = Limits::new(MemoryShares::of(DEFAULT_MEMORY_BYTES));
        let activity = Activity::new(Arc::new(limits));
        let mut reservation = Budget::new(1).try_overdraw(2, 1).unwrap();
        let connection = activity.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut evicted = pin!(connection.evicted(&mut reservation));
            let mut polls = 0;
            poll_fn(|cx| {
                polls += 1;
                evicted.as_mut().poll(cx)
            })
            .await;
            polls
        });
        for _ in 0..50 {
            sleep(STALL_TIMEOUT / 100).await;
            drop(activity.busy());
        }
        let idle_since = Instant::now();
        let polls: u32 = task.join_next().await.unwrap().unwrap();
        assert!(polls < 10, "{polls}");
        assert_eq!(idle_since.elapsed(), STALL_TIMEOUT);
    }
}
