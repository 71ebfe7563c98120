//! A gRPC layer that limits the size, duration and memory of requests.
//!
//! [`LimitedService`] reassembles requests itself, so that the memory of a partial request is known
//! and bounded. It sends responses in parts, which are accounted for until they leave the process.
//!
//! tonic keeps one buffer per direction of a call, as large as the longest message, until the call
//! finishes. With many open calls these buffers would add up to gigabytes. Streaming calls
//! therefore bypass tonic: the layer and the service exchange [`MessageStream`] through the request
//! and response extensions, and tonic sees a call without messages.

use std::convert::Infallible;
use std::future::ready;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::stream::{self, BoxStream, Empty};
use futures::{Stream, StreamExt};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use prost::Message;
use pyramid_protocol::limits::{APPEND_BYTES_MAX, MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX};
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_runtime::net::{Peer, SERVER_STREAM_WINDOW_BYTES};
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;
use tonic::{Code, Status};

use crate::api::stalls::SessionBody;
use crate::memory::{ClientMemory, MemoryAccount, MemoryReservation};
use crate::pool::{Pool, ShareExhausted};

/// The memory of an open call: its HTTP/2 state, its service state and its tasks.
const CALL_BYTES: usize = 8 << 10;

/// Requests up to this size are covered by the reservation of their call.
const SMALL_REQUEST_BYTES: usize = 16 << 10;

/// A partial request uses at most this multiple of the bytes that have arrived.
const PARTIAL_REQUEST_FACTOR: usize = 8;

/// The amount of data that HTTP/2 buffers for a session while the service is not reading. It is
/// reserved from the first request on, because a client that does not consume its responses stops
/// the service from reading.
const RECEIVE_WINDOW_BYTES: usize = SERVER_STREAM_WINDOW_BYTES as usize;

/// The size of the parts in which responses are sent, equal to the default HTTP/2 frame size.
/// HTTP/2 buffers a whole part as soon as the client's window allows one byte of it.
const PART_BYTES: usize = 16 << 10;

/// The time allowed for a request to arrive. In a session, it limits how long a partial request may
/// stall.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The bidirectional streaming methods.
const SESSION_METHODS: [&str; 2] = ["/pyramid.v1.Writer/Append", "/pyramid.v1.Writer/Attach"];

/// The server streaming methods.
const READ_METHODS: [&str; 2] = ["/pyramid.v1.Writer/Read", "/pyramid.v1.Writer/Watch"];

#[derive(Clone)]
pub(super) struct LimitedService<S> {
    pub(super) service: S,
    pub(super) memory: Arc<ClientMemory>,
}

impl<S: NamedService> NamedService for LimitedService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for LimitedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (mut parts, body) = request.into_parts();
        let is_session = SESSION_METHODS.contains(&parts.uri.path());
        let pool = if READ_METHODS.contains(&parts.uri.path()) {
            Pool::Reads
        } else {
            Pool::Calls
        };
        // The service refuses calls without a peer.
        let peer = parts.extensions.get::<Peer>().cloned().unwrap_or_default();
        let account = self.memory.account(&peer);
        let open = match account.reserve(pool, CALL_BYTES) {
            Ok(reservation) => reservation,
            Err(exhausted) => {
                let status = Refusal::from(exhausted).into_status();
                return Box::pin(ready(Ok(status.into_http())));
            }
        };
        let body = if is_session {
            Body::new(SessionBody::new(body, account.stall_slots()))
        } else {
            body
        };
        let requests = RequestReader::new(body, is_session, account.clone()).into_stream();
        let body = if is_session {
            parts.extensions.insert(MessageStream::new(requests));
            Body::empty()
        } else {
            let frames = requests.map(|request| request.map(|request| Frame::data(request.bytes)));
            Body::new(StreamBody::new(frames))
        };
        parts.extensions.insert(account.clone());
        let response = self.service.call(Request::from_parts(parts, body));
        Box::pin(async move {
            let (mut parts, body) = response.await?.into_parts();
            let body = match parts.extensions.remove::<EncodedResponses>() {
                Some(responses) => {
                    // Read responses are large, so each is produced only on demand.
                    let coalesce_bytes = if is_session { PART_BYTES } else { 1 };
                    Body::new(StreamBody::new(frames(responses, coalesce_bytes)))
                }
                None => body,
            };
            let responses = ResponseBody {
                body,
                remainder: Bytes::new(),
                account,
                _open: open,
            };
            Ok(Response::from_parts(parts, Body::new(responses)))
        })
    }
}

/// Turns responses into body frames, followed by the status trailers. Responses that are ready at
/// the same time are coalesced into frames of up to about `coalesce_bytes`.
fn frames(
    mut responses: EncodedResponses,
    coalesce_bytes: usize,
) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send {
    let mut status = None;
    let mut has_ended = false;
    stream::poll_fn(move |cx| {
        let mut data = Vec::new();
        while status.is_none() && data.len() < coalesce_bytes {
            match responses.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(message))) if data.is_empty() => data = message,
                Poll::Ready(Some(Ok(message))) => data.extend_from_slice(&message),
                Poll::Ready(Some(Err(failed))) => status = Some(failed),
                Poll::Ready(None) => status = Some(Status::ok("")),
                Poll::Pending if data.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        if !data.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(data.into()))));
        }
        if std::mem::replace(&mut has_ended, true) {
            return Poll::Ready(None);
        }
        Poll::Ready(status.as_ref().map(trailers))
    })
}

fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

/// The response body of one call, split into parts. The call is open as long as the body exists.
///
/// The service is polled for the next response only after the client has consumed the last part of
/// the previous one.
struct ResponseBody {
    body: Body,
    /// The unsent remainder of the current frame.
    remainder: Bytes,
    account: MemoryAccount,
    _open: MemoryReservation,
}

/// Response data that stays accounted for until its last part is sent.
struct UnsentBytes {
    data: Bytes,
    _reservation: MemoryReservation,
}

impl AsRef<[u8]> for UnsentBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.remainder.is_empty() {
            let frame = match std::task::ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            match frame.into_data() {
                Ok(data) => {
                    let reservation = self.account.track_response(data.len());
                    self.remainder = Bytes::from_owner(UnsentBytes {
                        data,
                        _reservation: reservation,
                    });
                }
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        let part_len = self.remainder.len().min(PART_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.remainder.split_to(part_len)))))
    }

    fn is_end_stream(&self) -> bool {
        self.remainder.is_empty() && self.body.is_end_stream()
    }
}

/// Reassembles the requests of one call from body frames.
struct RequestReader {
    frames: BodyStream<Body>,
    is_session: bool,
    started_at: Instant,
    account: MemoryAccount,
    /// The reservation for receiving requests, or `None` until the first byte arrives.
    memory: Option<MemoryReservation>,
    /// Received bytes that have not been copied into a message yet.
    data: Bytes,
    /// The partial next message, including its prefix.
    message: Vec<u8>,
    /// The full length of `message`, or the prefix length until the prefix is complete.
    message_len: usize,
    /// The reservation for the part of `message` that exceeds [`SMALL_REQUEST_BYTES`].
    message_memory: Option<MemoryReservation>,
}

impl RequestReader {
    fn new(body: Body, is_session: bool, account: MemoryAccount) -> Self {
        Self {
            frames: BodyStream::new(body),
            is_session,
            started_at: Instant::now(),
            account,
            memory: None,
            data: Bytes::new(),
            message: Vec::new(),
            message_len: PREFIX_LEN,
            message_memory: None,
        }
    }

    /// Returns a stream of complete requests. The stream finishes after the first error, which
    /// means that a limit was exceeded or the connection was lost.
    fn into_stream(self) -> impl Stream<Item = Result<RawRequest, Status>> + Send {
        let requests = stream::unfold(self, |mut requests| async move {
            let request = requests.next().await?;
            Some((request, requests))
        });
        requests.fuse()
    }

    async fn next(&mut self) -> Option<Result<RawRequest, Status>> {
        loop {
            match self.assemble() {
                Ok(None) => {}
                Ok(Some(request)) => return Some(Ok(request)),
                Err(refusal) => return Some(Err(self.abort(refusal.into()))),
            }
            let frame = match self.deadline() {
                Some(deadline) => match timeout_at(deadline, self.frames.next()).await {
                    Ok(frame) => frame,
                    Err(_elapsed) => return Some(Err(self.abort(timeout_refusal().into()))),
                },
                None => self.frames.next().await,
            };
            match frame {
                // Request trailers are ignored.
                Some(Ok(frame)) => self.data = frame.into_data().unwrap_or_default(),
                // The client cancelled the call.
                Some(Err(status)) if status.code() == Code::Cancelled => return None,
                Some(Err(status)) => return Some(Err(self.abort(status))),
                None if self.message.is_empty() => return None,
                None => {
                    let refusal =
                        Refusal::new(Reason::Invalid, "the call ended in the middle of a request");
                    return Some(Err(self.abort(refusal.into())));
                }
            }
        }
    }

    /// Stops reading and frees all buffers. HTTP/2 discards any data that arrives later.
    fn abort(&mut self, status: Status) -> Status {
        self.frames = BodyStream::new(Body::empty());
        self.data = Bytes::new();
        self.message = Vec::new();
        self.memory = None;
        self.message_memory = None;
        status
    }

    /// Returns the deadline for the next bytes. A session may be idle between two requests.
    fn deadline(&self) -> Option<Instant> {
        if !self.is_session {
            Some(self.started_at + REQUEST_TIMEOUT)
        } else if !self.message.is_empty() {
            Some(Instant::now() + REQUEST_TIMEOUT)
        } else {
            None
        }
    }

    /// Copies received bytes into the message, and returns the message once it is complete.
    fn assemble(&mut self) -> Result<Option<RawRequest>, Refusal> {
        if self.memory.is_none() && !self.data.is_empty() {
            let unread = if self.is_session {
                RECEIVE_WINDOW_BYTES
            } else {
                0
            };
            self.memory = Some(
                self.account
                    .reserve(Pool::Calls, SMALL_REQUEST_BYTES + unread)?,
            );
        }
        while !self.data.is_empty() {
            let missing = self.message_len - self.message.len();
            let part = self.data.split_to(missing.min(self.data.len()));
            self.grow_buffer(part.len(), missing)?;
            self.message.extend_from_slice(&part);
            if part.len() < missing {
                break;
            }
            if let [flag, a, b, c, d] = self.message[..] {
                let len = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
                self.check(flag, len)?;
                self.message_len += len;
                if len > 0 {
                    continue;
                }
            }
            self.message_len = PREFIX_LEN;
            let bytes = take(&mut self.message).into();
            return Ok(Some(RawRequest {
                bytes,
                memory: self.message_memory.take(),
            }));
        }
        Ok(None)
    }

    /// Validates the prefix of a message.
    fn check(&self, flag: u8, len: usize) -> Result<(), Refusal> {
        let len_max = if self.is_session {
            MESSAGE_BYTES_MAX
        } else {
            REQUEST_BYTES_MAX
        };
        let text = if flag != 0 {
            "requests must not be compressed".to_owned()
        } else if len > len_max && self.is_session {
            format!(
                "the request has {len} bytes; the limit is {len_max}; an append may contain at most \
                 {APPEND_BYTES_MAX} bytes of records"
            )
        } else if len > len_max {
            format!("the request has {len} bytes; the limit is {len_max}")
        } else {
            return Ok(());
        };
        Err(Refusal::new(Reason::Invalid, text))
    }

    /// Grows the message buffer by doubling, and to its full length once that is at most
    /// [`PARTIAL_REQUEST_FACTOR`] times the bytes received. Each step copies the message so far.
    fn grow_buffer(&mut self, part_len: usize, missing: usize) -> Result<(), ShareExhausted> {
        let len = self.message.len();
        if len + part_len <= self.message.capacity() {
            return Ok(());
        }
        let is_near = len + missing <= (len + part_len) * PARTIAL_REQUEST_FACTOR;
        let more = if is_near { missing } else { part_len.max(len) };
        let counted = (len + more).saturating_sub(SMALL_REQUEST_BYTES);
        if let Some(memory) = &mut self.message_memory {
            memory.grow(counted)?;
        } else if counted > 0 {
            self.message_memory = Some(self.account.reserve(Pool::Calls, counted)?);
        }
        self.message.reserve_exact(more);
        Ok(())
    }
}

/// Returns the refusal for a timed-out request. It is retryable because the request had no effect.
fn timeout_refusal() -> Refusal {
    Refusal::new(
        Reason::ResourceExhausted,
        format!("the request was not received completely within {REQUEST_TIMEOUT:?}; retry"),
    )
}

/// The length of the gRPC message prefix: a compression flag and a four-byte length.
pub(crate) const PREFIX_LEN: usize = 5;

/// One direction of a streaming call. Clones share the stream; extensions must be `Clone`.
pub(crate) struct MessageStream<T>(Arc<Mutex<BoxStream<'static, Result<T, Status>>>>);

/// The encoded responses of a call, including their prefixes.
pub(crate) type EncodedResponses = MessageStream<Vec<u8>>;

/// A complete request that has not been decoded yet.
pub(crate) struct RawRequest {
    /// The message, including its prefix.
    pub(crate) bytes: Bytes,
    /// The reservation for the message, or `None` if the call's own reservation covers it.
    pub(crate) memory: Option<MemoryReservation>,
}

impl<T> MessageStream<T> {
    pub(crate) fn new(messages: impl Stream<Item = Result<T, Status>> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(messages.boxed())))
    }
}

impl<T> Clone for MessageStream<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Stream for MessageStream<T> {
    type Item = Result<T, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.lock().poll_next_unpin(cx)
    }
}

impl MessageStream<RawRequest> {
    /// Takes the request stream out of the extensions of a call.
    ///
    /// # Errors
    ///
    /// Fails if the call did not pass through [`LimitedService`], which is a bug.
    pub(crate) fn of<T>(request: &mut tonic::Request<T>) -> Result<Self, Refusal> {
        request.extensions_mut().remove().ok_or_else(|| {
            Refusal::new(Reason::Internal, "the call has no request stream attached")
        })
    }

    /// Returns the next request and its reservation, or `None` at the end of the stream. `validate`
    /// sees its bytes before they are decoded.
    ///
    /// # Errors
    ///
    /// Fails if the request is refused or the connection is lost. No more requests follow.
    ///
    /// # Cancel safety
    ///
    /// No request is lost if the future is dropped.
    pub(crate) async fn message<T: Message + Default>(
        &mut self,
        validate: fn(&[u8]) -> Result<(), Refusal>,
    ) -> Result<Option<(T, Option<MemoryReservation>)>, Status> {
        let Some(received) = self.next().await else {
            return Ok(None);
        };
        let RawRequest { mut bytes, memory } = received?;
        bytes.advance(PREFIX_LEN);
        validate(&bytes)?;
        let message = T::decode(bytes).map_err(|error| {
            Refusal::new(
                Reason::Invalid,
                format!("the request cannot be decoded: {error}"),
            )
        })?;
        Ok(Some((message, memory)))
    }
}

/// Builds the response of a streaming call. The guard `open` is dropped with the response stream.
pub(crate) fn respond<T: Message + 'static>(
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    open: impl Send + 'static,
) -> tonic::Response<Empty<Result<T, Status>>> {
    let responses = responses.map(move |message| {
        let _still_open = &open;
        message.map(|message| with_prefix(&message))
    });
    let mut response = tonic::Response::new(stream::empty());
    response
        .extensions_mut()
        .insert(EncodedResponses::new(responses));
    response
}

/// Yields `responses` until `interrupted` completes, and then fails the call with its refusal. At
/// shutdown, the call ends without an error instead.
pub(crate) fn until_interrupted<T>(
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    interrupted: impl Future<Output = Refusal> + Send + 'static,
) -> impl Stream<Item = Result<T, Status>> + Send {
    let responses = Box::pin(responses).take_until(Box::pin(interrupted));
    stream::unfold(responses, |mut responses| async move {
        let response = match responses.next().await {
            Some(response) => response,
            None => Err(responses.take_result().filter(is_not_leader)?.into()),
        };
        Some((response, responses))
    })
}

fn is_not_leader(refusal: &Refusal) -> bool {
    refusal.reason() == Reason::NotLeader
}

fn with_prefix(message: &impl Message) -> Vec<u8> {
    let len = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_LEN + len);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    message
        .encode(&mut bytes)
        .expect("encoding into a vector cannot fail");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryShares;

    /// Returns a gRPC-framed message with `len` bytes of payload.
    fn framed_message(len: usize) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend(u32::try_from(len).unwrap().to_be_bytes());
        bytes.resize(bytes.len() + len, 7);
        bytes
    }

    /// Returns a client memory with 1 MiB each for calls and responses.
    fn memory() -> Arc<ClientMemory> {
        let shares = MemoryShares {
            calls: 1 << 20,
            responses: 1 << 20,
            ..MemoryShares::of(0)
        };
        ClientMemory::new(&shares, 1, Arc::default())
    }

    fn used_bytes(memory: &ClientMemory) -> [usize; 2] {
        [Pool::Calls, Pool::Responses].map(|pool| memory.used(pool).0)
    }

    /// Returns a reader that receives `bytes` in frames of at most `len` bytes and then stalls.
    fn reader_with_input(
        memory: &Arc<ClientMemory>,
        is_session: bool,
        bytes: &[u8],
        len: usize,
    ) -> RequestReader {
        let frames: Vec<_> = bytes
            .chunks(len)
            .map(|part| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part))))
            .collect();
        let body = Body::new(StreamBody::new(
            stream::iter(frames).chain(stream::pending()),
        ));
        RequestReader::new(body, is_session, memory.account(&Peer::default()))
    }

    async fn refusal(memory: &Arc<ClientMemory>, is_session: bool, bytes: &[u8]) -> Refusal {
        let status = reader_with_input(memory, is_session, bytes, 16_000)
            .next()
            .await
            .unwrap()
            .err()
            .unwrap();
        Refusal::from_trailer(&status).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_reassembled_from_any_fragmentation() {
        let all = [framed_message(0), framed_message(300), framed_message(2)];
        let bytes = all.concat();
        let memory = memory();
        for part_len in 1..bytes.len() {
            let mut requests = reader_with_input(&memory, true, &bytes, part_len);
            for expected in &all {
                let request = requests.next().await.unwrap().ok().unwrap();
                assert_eq!(request.bytes, expected, "{part_len}");
            }
        }
        assert_eq!(used_bytes(&memory), [0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_charged_until_it_is_processed() {
        let memory = memory();
        let mut requests = reader_with_input(&memory, true, &framed_message(500_000), 16_000);
        let request = requests.next().await.unwrap().ok().unwrap();
        let session = SMALL_REQUEST_BYTES + RECEIVE_WINDOW_BYTES;
        assert_eq!(
            used_bytes(&memory),
            [session + PREFIX_LEN + 500_000 - SMALL_REQUEST_BYTES, 0]
        );
        drop(request);
        assert_eq!(
            used_bytes(&memory),
            [session, 0],
            "the request must be released"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn partial_request_times_out_after_ten_seconds() {
        let memory = memory();
        for is_session in [false, true] {
            let started_at = Instant::now();
            let refusal = refusal(&memory, is_session, &framed_message(300)[..100]).await;
            assert_eq!(
                (refusal.reason(), refusal.retry),
                (Reason::ResourceExhausted, true)
            );
            assert_eq!(started_at.elapsed().as_secs(), REQUEST_TIMEOUT.as_secs());
            assert_eq!(used_bytes(&memory), [0, 0], "the memory must be released");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn oversized_and_compressed_requests_are_refused() {
        let memory = memory();
        let started_at = Instant::now();
        let long = framed_message(REQUEST_BYTES_MAX + 1);
        assert_eq!(
            refusal(&memory, false, &long[..100]).await.reason(),
            Reason::Invalid
        );
        let mut compressed = framed_message(1);
        compressed[0] = 1;
        assert_eq!(
            refusal(&memory, true, &compressed).await.reason(),
            Reason::Invalid
        );
        // Only received bytes are charged, and these already exceed the limit.
        let large = framed_message(MESSAGE_BYTES_MAX);
        let refused = refusal(&memory, true, &large[..1 << 20]).await;
        assert_eq!(refused.reason(), Reason::ResourceExhausted);
        assert_eq!(
            started_at.elapsed(),
            Duration::ZERO,
            "all must be refused immediately"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn responses_are_charged_until_they_are_sent() {
        let memory = memory();
        let account = memory.account(&Peer::default());
        let responses = stream::iter([vec![7; 10], vec![7; 99_990], vec![7; 5]].map(Ok));
        let body = Body::new(StreamBody::new(frames(
            EncodedResponses::new(responses),
            PART_BYTES,
        )));
        let open = account.reserve(Pool::Calls, CALL_BYTES).unwrap();
        let responses = ResponseBody {
            body,
            remainder: Bytes::new(),
            account,
            _open: open,
        };
        let mut parts = BodyStream::new(responses);
        let mut sent = Vec::new();
        while let Ok(part) = parts.next().await.unwrap().unwrap().into_data() {
            sent.push(part);
        }
        assert_eq!(sent.iter().map(Bytes::len).sum::<usize>(), 100_005);
        assert_eq!(sent.iter().map(Bytes::len).max(), Some(PART_BYTES));
        assert!(
            parts.next().await.is_none(),
            "the trailers must be the last frame"
        );
        // The test keeps the parts alive, as the connection would.
        assert_eq!(used_bytes(&memory), [CALL_BYTES, 100_005]);
        drop(sent);
        drop(parts);
        assert_eq!(used_bytes(&memory), [0, 0]);
    }
}
