//! Stall detection for uploads and downloads. A slow transfer does not fail as long as it makes
//! progress.
//!
//! An upload is handed to the connection in small pieces as buffer space becomes available, so the
//! number of consumed bytes measures its progress. The pieces reference the caller's buffer and are
//! not copied.

use std::{
    collections::VecDeque,
    convert::Infallible,
    error::Error,
    fmt,
    ops::RangeInclusive,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, timeout};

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
    parts: VecDeque<Bytes>,
    consumed_bytes: Arc<AtomicU64>,
}

/// The `Debug` output omits the content.
impl fmt::Debug for Upload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an upload of {} bytes", self.len())
    }
}

impl Upload {
    /// Creates an upload of the concatenated `parts`.
    pub(super) fn new(parts: impl IntoIterator<Item = Bytes>) -> Self {
        let parts = parts.into_iter().filter(|part| !part.is_empty()).collect();
        Self {
            parts,
            consumed_bytes: Arc::default(),
        }
    }

    /// Returns the total length in bytes.
    pub(super) fn len(&self) -> u64 {
        self.parts.iter().map(|part| length(part)).sum()
    }

    /// Returns the request body, which reports its progress to this upload.
    pub(super) fn body(&self) -> ProgressBody {
        ProgressBody(self.clone())
    }

    /// Waits for the response to the upload. Returns `None` if the upload stalls or the response
    /// times out.
    pub(super) async fn with_stall_timeout<T>(
        &self,
        response: impl Future<Output = T>,
    ) -> Option<T> {
        let mut response = pin!(response);
        let len = self.len();
        let mut consumed_bytes = 0;
        let mut moved = Instant::now();
        loop {
            if let Ok(response) = timeout(CHECK_INTERVAL, response.as_mut()).await {
                return Some(response);
            }
            let before = std::mem::replace(
                &mut consumed_bytes,
                self.consumed_bytes.load(Ordering::Relaxed),
            );
            let wait = if consumed_bytes < len {
                STALL_TIMEOUT
            } else {
                response_timeout(len)
            };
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

/// The part of an upload that the connection has not consumed yet.
pub(super) struct ProgressBody(Upload);

impl Body for ProgressBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Upload {
            parts,
            consumed_bytes,
        } = &mut self.0;
        let Some(mut piece) = parts.pop_front() else {
            return Poll::Ready(None);
        };
        if piece.len() > PIECE_LEN_MAX {
            parts.push_front(piece.split_off(PIECE_LEN_MAX));
        }
        consumed_bytes.fetch_add(length(&piece), Ordering::Relaxed);
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.parts.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.len())
    }
}

/// Downloads a body whose length in bytes must be within `len`.
pub(super) async fn download(
    body: impl Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>>,
    len: RangeInclusive<u64>,
) -> Result<Bytes, FailureCause> {
    let mut body = pin!(body);
    let reserved = usize::try_from(RESERVED_LEN_MAX.min(*len.start())).unwrap_or_default();
    let mut bytes = BytesMut::with_capacity(reserved);
    while length(&bytes) <= *len.end() {
        match timeout(CALL_TIMEOUT, body.frame()).await {
            Ok(Some(Ok(frame))) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Ok(None) if len.contains(&length(&bytes)) => return Ok(bytes.freeze()),
            Ok(None) => return Err(FailureCause::Closed),
            Ok(Some(Err(error))) => return Err(cause(&*error.into())),
            Err(_elapsed) => return Err(FailureCause::Timeout),
        }
    }
    Err(FailureCause::Other(format!(
        "the response is longer than {} bytes",
        len.end()
    )))
}

/// Returns the value of the `Content-MD5` header. It hashes on a blocking thread, because a chunk
/// takes about 15 ms.
#[cfg(any(feature = "s3", feature = "azure"))]
pub(super) async fn content_md5(bytes: Bytes) -> String {
    use base64::{Engine, prelude::BASE64_STANDARD};
    use md5::{Digest, Md5};

    let shared = bytes.clone();
    let hashing = tokio::task::spawn_blocking(move || Md5::digest(&shared));
    // A runtime that shuts down cancels the task, and may still poll this future.
    BASE64_STANDARD.encode(hashing.await.unwrap_or_else(|_| Md5::digest(&bytes)))
}

fn length(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::{future::pending, task::ready};

    use tokio::time::{Sleep, sleep};

    use super::*;

    /// Consumes an upload one piece per interval, as a connection would.
    async fn take(upload: &Upload, byte_interval: Duration) {
        let mut pieces = upload.body();
        loop {
            sleep(byte_interval).await;
            if pieces.frame().await.is_none() {
                return;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn upload_times_out_when_stalled_but_not_when_slow() {
        let upload = || Upload::new([Bytes::from(vec![7; 20 * PIECE_LEN_MAX])]);
        let slow = upload();
        assert_eq!(
            slow.with_stall_timeout(take(&slow, STALL_TIMEOUT - 2 * CHECK_INTERVAL))
                .await,
            Some(())
        );
        let stalled = upload();
        assert_eq!(
            stalled
                .with_stall_timeout(take(&stalled, STALL_TIMEOUT * 2))
                .await,
            None
        );

        let no_response = upload();
        let started = Instant::now();
        let consume = async {
            take(&no_response, Duration::ZERO).await;
            pending::<()>().await;
        };
        assert_eq!(no_response.with_stall_timeout(consume).await, None);
        let waited = started.elapsed();
        let expected = response_timeout(no_response.len());
        assert!(
            waited >= expected && waited <= expected + 2 * CHECK_INTERVAL,
            "{waited:?}"
        );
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
            assert_eq!(download(body, 20..=20).await, expected);
        }
    }

    #[tokio::test]
    async fn download_must_have_the_expected_length() {
        let body = || Upload::new(["ab", "", "c"].map(Bytes::from)).body();
        assert_eq!(download(body(), 0..=3).await, Ok(Bytes::from("abc")));
        assert_eq!(download(body(), 4..=4).await, Err(FailureCause::Closed));
        let too_long = FailureCause::Other("the response is longer than 2 bytes".to_owned());
        assert_eq!(download(body(), 0..=2).await, Err(too_long));
    }
}
