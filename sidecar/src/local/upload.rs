//! [`Upload`]: receives the body of a request within the memory limit.
//!
//! An append reserves all of its memory at once, and holds none while it waits, so appends cannot
//! deadlock. An upload that stalls is refused as soon as others wait for what it holds.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::http::Version;
use bytes::Bytes;
use futures::stream;
use http_body_util::BodyExt as _;
use prost::Message as _;
use pyramid_protocol::limits::MESSAGE_BYTES_MAX;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::Reservation;
use pyramid_runtime::net::LOCAL_SOCKET_BUFFER_BYTES;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use super::gzip::GzipDecoder;
use super::limits::{APPEND_COPIES, Limits, STALL_TIMEOUT, WINDOW_BYTES};

/// The time that a request may take to arrive if no other client waits.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The most that is read of a refused body, so that a client cannot keep a core busy for nothing.
const DISCARDED_BYTES_MAX: usize = 64 << 20;
/// An upload has stalled if it neither ends nor sends this many bytes within [`STALL_TIMEOUT`].
const PROGRESS_BYTES_MIN: usize = 256 << 10;
/// hyper reads a body in pieces, so after a read of this size the socket may hold more.
const LARGE_READ_BYTES: usize = 4 << 10;
/// The time that hyper then gets to read again, so that a pusher that is short of CPU does not blame
/// the client. One large read in each such time is more than [`PROGRESS_BYTES_MIN`] requires.
const NEXT_READ_TIMEOUT: Duration = Duration::from_millis(10);
/// The start of an append is received in the memory of its call, so a client that only announces an
/// append reserves nothing.
const UNRESERVED_BYTES_MAX: usize = 4 << 10;
/// The factor by which the reservation grows for a body of unknown size.
const GROWTH_FACTOR: usize = 4;
/// A piece of a body of lines ends with the line that exceeds this size. With short lines, the
/// reservation then grows only to 256 KiB.
const PIECE_BYTES_MIN: usize = 192 << 10;
/// The session of an HTTP append.
const SESSION_BYTES: usize = 32 << 10;
/// The state of one append in the session of an `Append` call.
const PIPELINED_APPEND_BYTES: usize = 1 << 10;
/// The memory of a decoded entry of `CursorUpdate.others`, without its text.
const OTHER_CURSOR_BYTES: usize = 128;
/// The length of the prefix of a gRPC message: a compression flag and a four-byte length.
const PREFIX_LEN: usize = 5;

/// The reason why a request was not received. It had no effect.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the request exceeds {MESSAGE_BYTES_MAX} bytes")]
    TooLarge,
    #[error("the request is not a complete, uncompressed gRPC message")]
    Malformed,
    #[error("the body is not complete and valid gzip; check Content-Encoding")]
    InvalidGzip,
    #[error("too many appends are in flight in the pusher; retry")]
    Busy,
    #[error("the request did not arrive in time; retry")]
    Stalled,
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let reason = match error {
            Error::TooLarge | Error::Malformed | Error::InvalidGzip => Reason::Invalid,
            Error::Busy | Error::Stalled => Reason::ResourceExhausted,
        };
        Self::new(reason, error.to_string())
    }
}

/// How much of a body to receive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    Bytes(usize),
    /// Whole lines, up to the one that exceeds [`PIECE_BYTES_MIN`].
    Lines,
    Rest,
}

/// The body of a request that is being received.
pub(super) struct Upload {
    body: Body,
    has_ended: bool,
    /// Whether the line after the last piece was too long, so that its start is lost.
    has_long_line: bool,
    /// The decoder of a compressed body, and its memory. All limits apply to its output.
    gzip: Option<(GzipDecoder, Reservation)>,
    /// Whether only the `END_STREAM` flag of HTTP/2 shows that the body is complete. hyper also ends
    /// a body without an error if the client resets the stream with `NO_ERROR`.
    needs_end_stream: bool,
    limits: Arc<Limits>,
    /// The memory of an append besides the copies of its bytes.
    overhead_bytes: usize,
    /// The amount that arrives while the body is not read, unless the call has reserved it.
    unread_bytes_max: usize,
    /// Bytes that were received and not consumed yet.
    data: Bytes,
    deadline: Instant,
    stalls_at: Instant,
    /// The bytes that were received since `stalls_at` was set.
    progress_bytes: usize,
    /// Whether nothing was read yet, or the last read had [`LARGE_READ_BYTES`].
    may_have_unread_data: bool,
}

impl Upload {
    pub(super) fn http(body: Body, version: Version, limits: Arc<Limits>) -> Self {
        let is_http2 = version >= Version::HTTP_2;
        Self {
            needs_end_stream: is_http2,
            overhead_bytes: SESSION_BYTES,
            unread_bytes_max: if is_http2 {
                WINDOW_BYTES
            } else {
                LOCAL_SOCKET_BUFFER_BYTES
            },
            ..Self::grpc(body, limits)
        }
    }

    pub(super) fn grpc(body: Body, limits: Arc<Limits>) -> Self {
        let now = Instant::now();
        Self {
            body,
            has_ended: false,
            has_long_line: false,
            gzip: None,
            needs_end_stream: false,
            limits,
            overhead_bytes: PIPELINED_APPEND_BYTES,
            unread_bytes_max: 0,
            data: Bytes::new(),
            deadline: now + UPLOAD_TIMEOUT,
            stalls_at: now + STALL_TIMEOUT,
            progress_bytes: 0,
            may_have_unread_data: true,
        }
    }

    pub(super) fn limits(&self) -> Arc<Limits> {
        Arc::clone(&self.limits)
    }

    /// Returns the same body, which fails if it stalls.
    pub(super) fn into_body(self) -> Body {
        Body::from_stream(stream::try_unfold(self, |mut upload| async move {
            match upload.fill(None).await {
                Ok(true) => Ok(Some((take(&mut upload.data), upload))),
                Ok(false) => Ok(None),
                Err(error) => Err(Status::from(Refusal::from(error))),
            }
        }))
    }

    /// Waits for the memory of a decoder, and then treats the body as gzip.
    pub(super) async fn decompress(&mut self) -> Result<(), Error> {
        let reservation = self.limits.admit_decoder(self.unread_bytes_max).await;
        let reservation = reservation.ok_or(Error::Busy)?;
        self.gzip = Some((GzipDecoder::new(), reservation));
        self.restart_timers();
        Ok(())
    }

    /// Receives the next piece of a body of lines, or returns `None` at its end. A line that is too
    /// long fails only once all lines before it were returned.
    pub(super) async fn receive_lines(&mut self) -> Result<Option<(Bytes, Reservation)>, Error> {
        if self.has_long_line {
            return Err(Error::TooLarge);
        }
        self.restart_timers();
        let (bytes, reservation) = self.receive(Extent::Lines).await?;
        if bytes.is_empty() {
            return Ok(None);
        }
        self.ensure_reserved(bytes, reservation).await.map(Some)
    }

    /// Receives the whole body as one append.
    pub(super) async fn receive_body(&mut self) -> Result<(Bytes, Reservation), Error> {
        let len = self
            .body
            .size_hint()
            .exact()
            .filter(|_| self.gzip.is_none());
        let len = len.map(|len| usize::try_from(len).unwrap_or(usize::MAX));
        let (bytes, reservation) = self
            .receive(len.map_or(Extent::Rest, Extent::Bytes))
            .await?;
        // A connection can be reused only after the end of the body was read.
        if len.is_some() && self.fill(reservation.as_ref()).await? {
            return Err(Error::TooLarge);
        }
        self.ensure_reserved(bytes, reservation).await
    }

    /// Receives the next gRPC message as one append, and returns it without its prefix.
    pub(super) async fn receive_message(&mut self) -> Result<(Bytes, Reservation), Error> {
        self.restart_timers();
        let (prefix, _) = self.receive(Extent::Bytes(PREFIX_LEN)).await?;
        let [0, a, b, c, d] = prefix[..] else {
            return Err(Error::Malformed);
        };
        let len = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        let (bytes, reservation) = self.receive(Extent::Bytes(len)).await?;
        self.ensure_reserved(bytes, reservation).await
    }

    /// Discards the rest of the body, within [`UPLOAD_TIMEOUT`] and [`DISCARDED_BYTES_MAX`]. Many
    /// clients read the response only after they have sent everything, and would see a broken
    /// connection instead of the refusal. This holds no memory of appends, and ends early if it
    /// stalls while other clients wait.
    pub(super) async fn discard(&mut self) {
        self.gzip = None;
        self.restart_timers();
        let mut discarded = 0;
        while discarded <= DISCARDED_BYTES_MAX
            && Instant::now() < self.deadline
            && matches!(self.fill(None).await, Ok(true))
        {
            discarded += take(&mut self.data).len();
        }
    }

    /// Returns whether `reservation` has room for records of `len` bytes and for their copy in the
    /// message to the Writer, once the request is dropped.
    pub(super) fn fits_records(reservation: &Reservation, len: usize) -> bool {
        (APPEND_COPIES - 1) * len <= reservation.bytes()
    }

    /// Returns `reservation`, or exchanges it for a larger one if the cursor of `request` needs
    /// more memory than it did in the body.
    pub(super) async fn cover_cursor(
        &mut self,
        reservation: Reservation,
        request: &pb::AppendRequest,
    ) -> Result<Reservation, Error> {
        let Some(cursor) = &request.cursor else {
            return Ok(reservation);
        };
        let len = request.encoded_len() + cursor.others.len() * OTHER_CURSOR_BYTES;
        if Self::fits_records(&reservation, len) {
            return Ok(reservation);
        }
        drop(reservation);
        self.reserve(len, len).await
    }

    /// Waits for the memory of an append of `len` bytes, while the caller occupies `waiting_bytes`.
    pub(super) async fn reserve(
        &mut self,
        len: usize,
        waiting_bytes: usize,
    ) -> Result<Reservation, Error> {
        let reservation = self
            .limits
            .admit_append(len, self.overhead_bytes, waiting_bytes)
            .await;
        self.restart_timers();
        reservation.ok_or(Error::Busy)
    }

    /// Waits for data without a time limit. Returns false at the end of the body. This method is
    /// cancel safe.
    pub(super) async fn wait_for_data(&mut self) -> Result<bool, Error> {
        while self.data.is_empty() {
            if let Some((decoder, _)) = &mut self.gzip
                && let Some(data) = decoder.decode().map_err(|_| Error::InvalidGzip)?
            {
                if data.is_empty() {
                    return Ok(false);
                }
                self.data = data;
            } else {
                let frame = self.next_frame().await?;
                match (&mut self.gzip, frame) {
                    (Some((decoder, _)), frame) => decoder.feed(frame),
                    (None, Some(data)) => self.data = data,
                    (None, None) => return Ok(false),
                }
            }
            self.progress_bytes += self.data.len();
        }
        Ok(true)
    }

    /// Returns the next bytes as the client sent them, or `None` at the end of the body.
    async fn next_frame(&mut self) -> Result<Option<Bytes>, Error> {
        if self.has_ended {
            return Ok(None);
        }
        let Some(frame) = self.body.frame().await else {
            if self.needs_end_stream && !self.body.is_end_stream() {
                return Err(Error::Stalled);
            }
            self.has_ended = true;
            return Ok(None);
        };
        let data = frame
            .map_err(|_| Error::Stalled)?
            .into_data()
            .unwrap_or_default();
        self.may_have_unread_data = data.len() >= LARGE_READ_BYTES;
        Ok(Some(data))
    }

    /// Works like [`Self::wait_for_data`], but fails if the upload times out, or if it stalls while
    /// others wait for its call or for `reservation`.
    async fn fill(&mut self, reservation: Option<&Reservation>) -> Result<bool, Error> {
        if !self.data.is_empty() {
            return Ok(true);
        }
        if self.progress_bytes >= PROGRESS_BYTES_MIN {
            self.stalls_at = Instant::now() + STALL_TIMEOUT;
            self.progress_bytes = 0;
        }
        let limits = Arc::clone(&self.limits);
        let stalls_at = self.stalls_at;
        let deadline = self.deadline;
        let may_have_unread_data = self.may_have_unread_data;
        let blocks_others = async {
            if may_have_unread_data {
                sleep(NEXT_READ_TIMEOUT).await;
            }
            sleep_until(stalls_at).await;
            tokio::select! {
                biased;
                () = limits.clients().contended() => {}
                () = reservation.map_or(limits.clients(), Reservation::budget).contended() => {}
            }
        };
        tokio::select! {
            biased;
            has_data = self.wait_for_data() => has_data,
            () = blocks_others => Err(Error::Stalled),
            () = sleep_until(deadline) => Err(Error::Stalled),
        }
    }

    /// Receives a part of the body. Only a very short one has no reservation.
    async fn receive(&mut self, extent: Extent) -> Result<(Bytes, Option<Reservation>), Error> {
        let len = match extent {
            Extent::Bytes(len) => Some(len),
            Extent::Lines | Extent::Rest => None,
        };
        if len.is_some_and(|len| len > MESSAGE_BYTES_MAX) {
            return Err(Error::TooLarge);
        }
        let mut bytes = Vec::new();
        let mut reservation = None;
        let mut reserved = UNRESERVED_BYTES_MAX;
        while Some(bytes.len()) != len {
            if !self.fill(reservation.as_ref()).await? {
                if len.is_some() {
                    return Err(Error::Malformed);
                }
                break;
            }
            if bytes.len() == reserved {
                if reserved == MESSAGE_BYTES_MAX {
                    if extent != Extent::Lines {
                        return Err(Error::TooLarge);
                    }
                    let line_end = bytes.iter().rposition(|byte| *byte == b'\n');
                    bytes.truncate(line_end.ok_or(Error::TooLarge)? + 1);
                    self.has_long_line = true;
                    break;
                }
                reserved = len.unwrap_or((reserved * GROWTH_FACTOR).min(MESSAGE_BYTES_MAX));
                let unread = (len.unwrap_or(usize::MAX) - bytes.len()).min(self.unread_bytes_max);
                drop(reservation.take());
                reservation = Some(self.reserve(reserved, bytes.len() + unread).await?);
                bytes.reserve_exact(reserved - bytes.len());
            }
            let missing = len.unwrap_or(reserved).min(reserved) - bytes.len();
            let available = missing.min(self.data.len());
            if extent == Extent::Lines {
                let skipped = PIECE_BYTES_MIN.saturating_sub(bytes.len());
                let searched = self.data.get(skipped..available).unwrap_or_default();
                if let Some(at) = searched.iter().position(|byte| *byte == b'\n') {
                    bytes.extend_from_slice(&self.data.split_to(skipped + at + 1));
                    break;
                }
            }
            bytes.extend_from_slice(&self.data.split_to(available));
        }
        Ok((bytes.into(), reservation))
    }

    async fn ensure_reserved(
        &mut self,
        bytes: Bytes,
        reservation: Option<Reservation>,
    ) -> Result<(Bytes, Reservation), Error> {
        let reservation = match reservation {
            Some(reservation) => reservation,
            None => self.reserve(bytes.len(), 0).await?,
        };
        Ok((bytes, reservation))
    }

    fn restart_timers(&mut self) {
        let now = Instant::now();
        self.deadline = now + UPLOAD_TIMEOUT;
        self.stalls_at = now + STALL_TIMEOUT;
        self.progress_bytes = 0;
    }
}
