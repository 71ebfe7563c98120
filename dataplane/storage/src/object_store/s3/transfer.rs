//! Transfers end when they stall, not when they are slow.
//!
//! An upload goes to its connection in small pieces, each only when the connection has room for it. So the
//! number of bytes that it has taken shows whether the upload moves. The pieces are parts of the caller's
//! memory; nothing is copied.

use std::{
    convert::Infallible,
    fmt,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use aws_runtime::auth::PayloadSigningOverride;
use aws_sdk_s3::{
    config::{
        ConfigBag, Intercept, RuntimeComponents, interceptors::BeforeTransmitInterceptorContextMut,
    },
    error::BoxError,
    primitives::{ByteStream, SdkBody},
};
use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame, SizeHint};
use sha2::{Digest, Sha256};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};

use crate::transport::{Cause, cause};

/// How long a server may be silent: until it answers, and between two parts of an object.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// An upload of which the connection takes no byte for so long is given up. The system takes more only when
/// a third of its buffer is free: this is the time for that at [`BUFFER_RATE_MIN`].
const STALL_TIMEOUT: Duration = Duration::from_secs(BUFFERED_LEN_MAX / 3 / BUFFER_RATE_MIN + 5);

/// How often it is checked whether an upload moves.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Longest part of a body that is given to the connection at once. Unit: bytes.
const PIECE_LEN_MAX: usize = 64 << 10;

/// What the buffers of the system may hold of an upload after its last byte was taken. Unit: bytes.
const BUFFERED_LEN_MAX: u64 = 4 << 20;

/// The slowest line over which an upload succeeds for sure. Unit: bytes a second.
const BUFFER_RATE_MIN: u64 = 16 << 10;

/// Most memory that is reserved for a body before its bytes come. Unit: bytes.
const RESERVED_LEN_MAX: u64 = 64 << 20;

/// The body of an upload. Clones share the count of bytes that the connection has taken.
#[derive(Clone)]
pub(super) struct Upload {
    bytes: Bytes,
    taken: Arc<AtomicU64>,
}

/// Without the bytes.
impl fmt::Debug for Upload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an upload of {} bytes", self.bytes.len())
    }
}

impl Upload {
    pub(super) fn new(bytes: Bytes) -> Self {
        Self { bytes, taken: Arc::default() }
    }

    /// Waits for the answer to the upload. `None`: it has stalled, or the answer does not come.
    pub(super) async fn unless_stalled<T>(&self, answer: impl Future<Output = T>) -> Option<T> {
        let mut answer = pin!(answer);
        let len = length(&self.bytes);
        let (mut taken, mut moved) = (0, Instant::now());
        loop {
            if let Ok(answer) = timeout(CHECK_EVERY, answer.as_mut()).await {
                return Some(answer);
            }
            let before = std::mem::replace(&mut taken, self.taken.load(Ordering::Relaxed));
            let wait = if taken < len { STALL_TIMEOUT } else { answer_timeout(len) };
            if taken > before {
                moved = Instant::now();
            } else if moved.elapsed() >= wait {
                return None;
            }
        }
    }
}

/// How long an answer may take after the connection has taken the last byte.
fn answer_timeout(len: u64) -> Duration {
    CALL_TIMEOUT + Duration::from_secs(len.min(BUFFERED_LEN_MAX) / BUFFER_RATE_MIN)
}

/// Puts the pieces in place of the whole body after the SDK has signed it.
impl Intercept for Upload {
    fn name(&self) -> &'static str {
        "Upload"
    }

    fn modify_before_transmit(
        &self,
        context: &mut BeforeTransmitInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let pieces = Pieces { rest: self.bytes.clone(), taken: Arc::clone(&self.taken) };
        *context.request_mut().body_mut() = SdkBody::from_body_1_x(pieces);
        Ok(())
    }
}

/// How the signature of an upload covers the body.
#[derive(Debug)]
pub(super) struct BodySignature(PayloadSigningOverride);

impl BodySignature {
    /// Over plain HTTP, the signature covers the SHA-256 of the body. TLS protects the body itself, and the
    /// hash of a chunk takes 15 ms without instructions for SHA.
    pub(super) async fn of(body: Bytes, has_tls: bool) -> Self {
        if has_tls {
            return Self(PayloadSigningOverride::UnsignedPayload);
        }
        // The SDK would compute it on a thread of the runtime, where it keeps all other tasks waiting.
        let hash = spawn_blocking(move || hex::encode(Sha256::digest(&body)));
        Self(PayloadSigningOverride::Precomputed(hash.await.expect("hashing does not panic")))
    }
}

impl Intercept for BodySignature {
    fn name(&self) -> &'static str {
        "BodySignature"
    }

    fn modify_before_signing(
        &self,
        _: &mut BeforeTransmitInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        config: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        config.interceptor_state().store_put(self.0.clone());
        Ok(())
    }
}

struct Pieces {
    rest: Bytes,
    taken: Arc<AtomicU64>,
}

impl Body for Pieces {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.rest.is_empty() {
            return Poll::Ready(None);
        }
        let len = self.rest.len().min(PIECE_LEN_MAX);
        let piece = self.rest.split_to(len);
        self.taken.fetch_add(length(&piece), Ordering::Relaxed);
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(length(&self.rest))
    }
}

/// Reads a body that was announced with `len` bytes.
pub(super) async fn download(mut body: ByteStream, len: u64) -> Result<Bytes, Cause> {
    let reserved = usize::try_from(len.min(RESERVED_LEN_MAX)).unwrap_or_default();
    let mut bytes = BytesMut::with_capacity(reserved);
    loop {
        match timeout(CALL_TIMEOUT, body.try_next()).await {
            Ok(Ok(Some(piece))) => bytes.extend_from_slice(&piece),
            Ok(Ok(None)) if length(&bytes) == len => return Ok(bytes.freeze()),
            Ok(Ok(None)) => return Err(Cause::Closed),
            Ok(Err(error)) => return Err(cause(&error)),
            Err(_elapsed) => return Err(Cause::Timeout),
        }
    }
}

fn length(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::{future::pending, task::ready};

    use http_body_util::BodyExt;
    use tokio::time::{Sleep, sleep};

    use super::*;

    /// Takes a piece of an upload at a time, as a connection does.
    async fn take(upload: &Upload, every: Duration) {
        let mut pieces = Pieces { rest: upload.bytes.clone(), taken: Arc::clone(&upload.taken) };
        loop {
            sleep(every).await;
            if pieces.frame().await.is_none() {
                return;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_is_given_up_when_it_stalls_and_not_when_it_is_slow() {
        let upload = || Upload::new(Bytes::from(vec![7; 20 * PIECE_LEN_MAX]));
        let slow = upload();
        assert_eq!(
            slow.unless_stalled(take(&slow, STALL_TIMEOUT - 2 * CHECK_EVERY)).await,
            Some(())
        );
        let stalled = upload();
        assert_eq!(stalled.unless_stalled(take(&stalled, STALL_TIMEOUT * 2)).await, None);

        let unanswered = upload();
        let began = Instant::now();
        let taken = async {
            take(&unanswered, Duration::ZERO).await;
            pending::<()>().await;
        };
        assert_eq!(unanswered.unless_stalled(taken).await, None);
        let waited = began.elapsed();
        let expected = answer_timeout(length(&unanswered.bytes));
        assert!(waited >= expected && waited <= expected + 2 * CHECK_EVERY, "{waited:?}");
    }

    /// A body of which one byte comes after each wait.
    struct SlowBody {
        left: u64,
        every: Duration,
        wait: Pin<Box<Sleep>>,
    }

    impl Body for SlowBody {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            ready!(self.wait.as_mut().poll(context));
            let Some(left) = self.left.checked_sub(1) else { return Poll::Ready(None) };
            self.left = left;
            self.wait = Box::pin(sleep(self.every));
            Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"x")))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_is_given_up_when_it_stalls_and_not_when_it_is_slow() {
        let second = Duration::from_secs(1);
        for (every, expected) in [
            (CALL_TIMEOUT - second, Ok(Bytes::from(vec![b'x'; 20]))),
            (CALL_TIMEOUT + second, Err(Cause::Timeout)),
        ] {
            let body = SlowBody { left: 20, every, wait: Box::pin(sleep(every)) };
            assert_eq!(download(ByteStream::from_body_1_x(body), 20).await, expected);
        }
    }
}
