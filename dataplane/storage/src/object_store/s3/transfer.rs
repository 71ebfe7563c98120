//! Stall detection for uploads and downloads. A slow transfer does not fail as long as it makes
//! progress.
//!
//! An upload is handed to the connection in small pieces as buffer space becomes available, so the
//! number of consumed bytes measures its progress. The pieces reference the caller's buffer and are
//! not copied.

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

use crate::transport::{FailureCause, cause};

/// The longest wait for a response, and for the next piece of a download.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// An upload fails if the connection accepts no bytes for this long. The kernel accepts more data
/// only when a third of its buffer is free, which takes this long at [`BUFFER_RATE_MIN`].
const STALL_TIMEOUT: Duration = Duration::from_secs(BUFFERED_LEN_MAX / 3 / BUFFER_RATE_MIN + 5);

/// How often the progress of an upload is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum size in bytes of a piece that is handed to the connection.
const PIECE_LEN_MAX: usize = 64 << 10;

/// The number of bytes that may still be in socket buffers after the last piece was handed over.
const BUFFERED_LEN_MAX: u64 = 4 << 20;

/// The slowest link, in bytes per second, on which an upload is guaranteed not to time out.
const BUFFER_RATE_MIN: u64 = 16 << 10;

/// The maximum number of bytes to preallocate for a download.
const RESERVED_LEN_MAX: u64 = 64 << 20;

/// The body of an upload. Clones share the count of bytes that the connection has consumed.
#[derive(Clone)]
pub(super) struct Upload {
    bytes: Bytes,
    consumed_bytes: Arc<AtomicU64>,
}

/// The `Debug` output omits the content.
impl fmt::Debug for Upload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an upload of {} bytes", self.bytes.len())
    }
}

impl Upload {
    pub(super) fn new(bytes: Bytes) -> Self {
        Self { bytes, consumed_bytes: Arc::default() }
    }

    /// Waits for the response to the upload. Returns `None` if the upload stalls or the response
    /// times out.
    pub(super) async fn with_stall_timeout<T>(
        &self,
        response: impl Future<Output = T>,
    ) -> Option<T> {
        let mut response = pin!(response);
        let len = length(&self.bytes);
        let (mut consumed_bytes, mut moved) = (0, Instant::now());
        loop {
            if let Ok(response) = timeout(CHECK_INTERVAL, response.as_mut()).await {
                return Some(response);
            }
            let before =
                std::mem::replace(&mut consumed_bytes, self.consumed_bytes.load(Ordering::Relaxed));
            let wait = if consumed_bytes < len { STALL_TIMEOUT } else { response_timeout(len) };
            if consumed_bytes > before {
                moved = Instant::now();
            } else if moved.elapsed() >= wait {
                return None;
            }
        }
    }
}

/// Returns how long to wait for the response after the connection has consumed the last byte.
fn response_timeout(len: u64) -> Duration {
    CALL_TIMEOUT + Duration::from_secs(len.min(BUFFERED_LEN_MAX) / BUFFER_RATE_MIN)
}

/// Replaces the signed body with one that tracks progress.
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
        let pieces = ProgressBody {
            remainder: self.bytes.clone(),
            consumed_bytes: Arc::clone(&self.consumed_bytes),
        };
        *context.request_mut().body_mut() = SdkBody::from_body_1_x(pieces);
        Ok(())
    }
}

/// Selects whether the request signature covers the body.
#[derive(Debug)]
pub(super) struct BodySignature(PayloadSigningOverride);

impl BodySignature {
    /// Signs the SHA-256 of the body only over plain HTTP. TLS already protects the body, and
    /// hashing a chunk takes 15 ms without SHA instructions.
    pub(super) async fn of(body: Bytes, has_tls: bool) -> Self {
        if has_tls {
            return Self(PayloadSigningOverride::UnsignedPayload);
        }
        // The SDK would hash on a runtime thread and block other tasks.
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

struct ProgressBody {
    remainder: Bytes,
    consumed_bytes: Arc<AtomicU64>,
}

impl Body for ProgressBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.remainder.is_empty() {
            return Poll::Ready(None);
        }
        let len = self.remainder.len().min(PIECE_LEN_MAX);
        let piece = self.remainder.split_to(len);
        self.consumed_bytes.fetch_add(length(&piece), Ordering::Relaxed);
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.remainder.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(length(&self.remainder))
    }
}

/// Downloads a body whose announced length is `len` bytes.
pub(super) async fn download(mut body: ByteStream, len: u64) -> Result<Bytes, FailureCause> {
    let reserved = usize::try_from(len.min(RESERVED_LEN_MAX)).unwrap_or_default();
    let mut bytes = BytesMut::with_capacity(reserved);
    loop {
        match timeout(CALL_TIMEOUT, body.try_next()).await {
            Ok(Ok(Some(piece))) => bytes.extend_from_slice(&piece),
            Ok(Ok(None)) if length(&bytes) == len => return Ok(bytes.freeze()),
            Ok(Ok(None)) => return Err(FailureCause::Closed),
            Ok(Err(error)) => return Err(cause(&error)),
            Err(_elapsed) => return Err(FailureCause::Timeout),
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

    /// Consumes an upload one piece per interval, as a connection would.
    async fn take(upload: &Upload, byte_interval: Duration) {
        let mut pieces = ProgressBody {
            remainder: upload.bytes.clone(),
            consumed_bytes: Arc::clone(&upload.consumed_bytes),
        };
        loop {
            sleep(byte_interval).await;
            if pieces.frame().await.is_none() {
                return;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn upload_times_out_when_stalled_but_not_when_slow() {
        let upload = || Upload::new(Bytes::from(vec![7; 20 * PIECE_LEN_MAX]));
        let slow = upload();
        assert_eq!(
            slow.with_stall_timeout(take(&slow, STALL_TIMEOUT - 2 * CHECK_INTERVAL)).await,
            Some(())
        );
        let stalled = upload();
        assert_eq!(stalled.with_stall_timeout(take(&stalled, STALL_TIMEOUT * 2)).await, None);

        let no_response = upload();
        let started = Instant::now();
        let consume = async {
            take(&no_response, Duration::ZERO).await;
            pending::<()>().await;
        };
        assert_eq!(no_response.with_stall_timeout(consume).await, None);
        let waited = started.elapsed();
        let expected = response_timeout(length(&no_response.bytes));
        assert!(waited >= expected && waited <= expected + 2 * CHECK_INTERVAL, "{waited:?}");
    }

    /// A body that yields one byte per interval.
    struct SlowBody {
        remaining_bytes: u64,
        byte_interval: Duration,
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
            let Some(remaining_bytes) = self.remaining_bytes.checked_sub(1) else {
                return Poll::Ready(None);
            };
            self.remaining_bytes = remaining_bytes;
            self.wait = Box::pin(sleep(self.byte_interval));
            Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"x")))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn download_times_out_when_stalled_but_not_when_slow() {
        let second = Duration::from_secs(1);
        for (byte_interval, expected) in [
            (CALL_TIMEOUT - second, Ok(Bytes::from(vec![b'x'; 20]))),
            (CALL_TIMEOUT + second, Err(FailureCause::Timeout)),
        ] {
            let body = SlowBody {
                remaining_bytes: 20,
                byte_interval,
                wait: Box::pin(sleep(byte_interval)),
            };
            assert_eq!(download(ByteStream::from_body_1_x(body), 20).await, expected);
        }
    }
}
