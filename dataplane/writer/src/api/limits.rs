//! A gRPC layer that limits the size, duration and memory of requests.
//!
//! [`LimitedService`] reassembles requests itself, so that the memory of a partial request is known
//! and bounded. It checks the [`bounds`] of each, and charges what decoding it will allocate.
//! It sends responses in parts, which are accounted for until they leave the process.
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
use futures::{Stream, StreamExt, TryStreamExt as _};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use prost::Message;
use pyramid_protocol::bounds::{self, Schema};
use pyramid_protocol::limits::{APPEND_BYTES_MAX, MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX};
use pyramid_protocol::pb::v1::{Reason, Refusal};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response, request};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;
use tonic::{Code, Status};

use crate::api::stalls::{ConnectionWindow, SessionBody};
use crate::memory::{MemoryAccount, MemoryReservation};
use crate::pool::{Pool, ShareExhausted};

/// The memory of an open call: its HTTP/2 state, its service state and its task.
const CALL_BYTES: usize = 8 << 10;

/// The same for a session, which also has a [`SessionBody`].
const SESSION_BYTES: usize = 10 << 10;

/// The memory of a header besides its name and value, in a map that may be half empty.
const HEADER_BYTES: usize = 192;

/// The part of [`CALL_BYTES`] that is for headers.
const PREPAID_HEADER_BYTES: usize = 3 << 10;

/// A call reserves this much while it holds received bytes, which covers a small request.
const SMALL_REQUEST_BYTES: usize = 16 << 10;

/// A small request that decodes to at most this many bytes needs no reservation of its own.
const SMALL_DECODED_BYTES: usize = 1 << 10;

/// A longer request of a session is read only if its head passes the [`Precheck`].
const UNCHECKED_BYTES_MAX: usize = 16 << 10;

/// The length of the head of a request, which fits the longest name.
const HEAD_BYTES: usize = 1 << 10;

/// tokio makes a task yield after 128 units of work. A request counts as this many, and one more for
/// each [`WORK_UNIT_BYTES`] that it has or decodes to. `yield_now` would not do: it is pending only
/// once, and the task polls again at once if it has a response to send.
const REQUEST_WORK_UNITS: usize = 2;
const WORK_UNIT_BYTES: usize = 2 << 10;

/// A partial request uses at most this multiple of the bytes that have arrived.
const PARTIAL_REQUEST_FACTOR: usize = 8;

/// The size of the parts in which responses are sent, equal to the default HTTP/2 frame size.
/// HTTP/2 buffers a whole part as soon as the client's window allows one byte of it.
const PART_BYTES: usize = 16 << 10;

/// The time allowed for a request to arrive. In a session, it limits how long a partial request may
/// stall.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct LimitedService<S> {
    pub(super) service: S,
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
        let Some(schema) = bounds::of_method(parts.uri.path()) else {
            let text = "this version of the Writer does not implement this call; upgrade it";
            let status = Refusal::new(Reason::Unimplemented, text).into_status();
            return Box::pin(ready(Ok(status.into_http())));
        };
        let (pool, is_session) = match parts.uri.path().strip_prefix("/pyramid.v1.Writer/") {
            Some("Append") => (Pool::Calls, true),
            Some("Attach") => (Pool::Attachments, true),
            Some("Read" | "Watch") => (Pool::Reads, false),
            _ => (Pool::Calls, false),
        };
        let account = parts.extensions.get::<MemoryAccount>().cloned();
        let Some((account, window)) = account.zip(parts.extensions.remove::<ConnectionWindow>())
        else {
            let refusal = Refusal::new(Reason::Internal, "the call has no memory account attached");
            return Box::pin(ready(Ok(refusal.into_status().into_http())));
        };
        let call_bytes = if is_session {
            SESSION_BYTES
        } else {
            CALL_BYTES
        };
        let open = match account.open_call(pool, call_bytes + excess_header_bytes(&parts)) {
            Ok(reservation) => reservation,
            Err(exhausted) => {
                let status = Refusal::from(exhausted).into_status();
                return Box::pin(ready(Ok(status.into_http())));
            }
        };
        let body = if is_session {
            Body::new(SessionBody::new(body, window, account.clone(), pool))
        } else {
            body
        };
        let requests = RequestReader::new(body, schema, is_session, account.clone(), pool);
        let request_memory = Arc::new(Mutex::new(None));
        let body = if is_session {
            parts
                .extensions
                .insert(SessionReader(Arc::new(Mutex::new(Some(requests)))));
            Body::empty()
        } else {
            let memory = Arc::clone(&request_memory);
            let frames = requests.into_stream().map_ok(move |request| {
                *memory.lock() = request.memory;
                Frame::data(request.bytes)
            });
            Body::new(StreamBody::new(frames))
        };
        let response = self.service.call(Request::from_parts(parts, body));
        Box::pin(async move {
            let (mut parts, body) = response.await?.into_parts();
            // The handler has had the decoded request until now.
            drop(request_memory);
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

/// Returns the memory of a call's headers that [`CALL_BYTES`] does not cover. A client can repeat a
/// header with a single byte.
fn excess_header_bytes(parts: &request::Parts) -> usize {
    let uri = &parts.uri;
    let texts = [
        Some(parts.method.as_str()),
        uri.authority().map(AsRef::as_ref),
        uri.query(),
    ];
    let headers = parts.headers.iter();
    let bytes = headers
        .map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len())
        .chain(texts.into_iter().flatten().map(str::len));
    bytes.sum::<usize>().saturating_sub(PREPAID_HEADER_BYTES)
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

/// Decides on a large request from its first [`HEAD_BYTES`], and from whether it is the first of its
/// call. A refusal ends the call.
pub(crate) type Precheck = Box<dyn Fn(&[u8], bool) -> Result<PrecheckOutcome, Refusal> + Send>;

pub(crate) enum PrecheckOutcome {
    /// The request is read.
    Read,
    /// The request is discarded as it arrives. The service gets this message, with its prefix, instead.
    Replace(Vec<u8>),
}

/// The extension from which the service takes the reader of a session.
#[derive(Clone)]
struct SessionReader(Arc<Mutex<Option<RequestReader>>>);

/// Reassembles the requests of one call from body frames.
struct RequestReader {
    frames: BodyStream<Body>,
    schema: &'static Schema,
    precheck: Option<Precheck>,
    /// Whether no request is complete yet.
    is_first: bool,
    /// The work of the last request, which is counted before the next one is read.
    work_units: usize,
    /// The bytes that follow the head of `message`, while only the head is being read.
    tail_len: usize,
    /// The bytes of a replaced request that have yet to arrive.
    discard_len: usize,
    is_session: bool,
    started_at: Instant,
    account: MemoryAccount,
    pool: Pool,
    /// The reservation of [`SMALL_REQUEST_BYTES`], or `None` while `data` and `message` are empty.
    memory: Option<MemoryReservation>,
    /// Received bytes that have not been copied into a message yet.
    data: Bytes,
    /// The partial next message, including its prefix.
    message: Vec<u8>,
    /// The length of `message` at the next step: the end of its prefix, of its head, or of all of it.
    message_len: usize,
    /// The reservation for the part of `message` that exceeds [`SMALL_REQUEST_BYTES`].
    message_memory: Option<MemoryReservation>,
}

impl RequestReader {
    fn new(
        body: Body,
        schema: &'static Schema,
        is_session: bool,
        account: MemoryAccount,
        pool: Pool,
    ) -> Self {
        Self {
            frames: BodyStream::new(body),
            schema,
            precheck: None,
            is_first: true,
            work_units: 0,
            tail_len: 0,
            discard_len: 0,
            is_session,
            started_at: Instant::now(),
            account,
            pool,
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
        for _ in 0..take(&mut self.work_units) {
            consume_budget().await;
        }
        loop {
            let assembled = self.assemble();
            if self.data.is_empty() && self.message.is_empty() {
                self.memory = None;
            }
            match assembled {
                Ok(None) => {}
                Ok(Some(request)) => return Some(Ok(request)),
                Err(refusal) => return Some(Err(self.abort(refusal.into()))),
            }
            consume_budget().await;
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
        let discarded = self.discard_len.min(self.data.len());
        self.discard_len -= self.data.split_to(discarded).len();
        if self.memory.is_none() && !self.data.is_empty() {
            self.memory = Some(self.account.reserve(self.pool, SMALL_REQUEST_BYTES)?);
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
                if len > UNCHECKED_BYTES_MAX && self.precheck.is_some() {
                    self.tail_len = len - HEAD_BYTES;
                }
                self.message_len += len - self.tail_len;
            } else if self.tail_len > 0
                && let Some(precheck) = &self.precheck
            {
                let tail_len = take(&mut self.tail_len);
                match precheck(without_prefix(&self.message), self.is_first)? {
                    PrecheckOutcome::Read => self.message_len += tail_len,
                    PrecheckOutcome::Replace(message) => {
                        self.discard_len = tail_len;
                        self.message = message;
                        return self.finish().map(Some);
                    }
                }
            }
            if self.message.len() == self.message_len {
                return self.finish().map(Some);
            }
        }
        Ok(None)
    }

    /// Checks the bounds of the complete message, and charges what decoding it will allocate.
    fn finish(&mut self) -> Result<RawRequest, Refusal> {
        let decoded_bytes = self.schema.check(without_prefix(&self.message))?;
        let bytes = self.message.len() + decoded_bytes;
        if self.message_memory.is_some() || decoded_bytes > SMALL_DECODED_BYTES {
            self.charge_message(bytes)?;
        }
        self.work_units = REQUEST_WORK_UNITS + bytes / WORK_UNIT_BYTES;
        self.is_first = false;
        self.message_len = PREFIX_LEN;
        Ok(RawRequest {
            bytes: take(&mut self.message).into(),
            is_replaced: self.discard_len > 0,
            memory: self.message_memory.take(),
        })
    }

    /// Validates the prefix of a message.
    fn check(&self, flag: u8, len: usize) -> Result<(), Refusal> {
        let len_max = if self.is_session {
            MESSAGE_BYTES_MAX
        } else {
            REQUEST_BYTES_MAX.min(self.schema.encoded_len_max())
        };
        let text = if flag != 0 {
            "requests must not be compressed".to_owned()
        } else if !self.is_session && !self.is_first {
            "the call takes only one request".to_owned()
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
        self.charge_message((len + more).saturating_sub(SMALL_REQUEST_BYTES))?;
        self.message.reserve_exact(more);
        Ok(())
    }

    /// Grows the reservation of the message to `bytes`.
    fn charge_message(&mut self, bytes: usize) -> Result<(), ShareExhausted> {
        if let Some(memory) = &mut self.message_memory {
            memory.grow(bytes)?;
        } else if bytes > 0 {
            self.message_memory = Some(self.account.reserve(self.pool, bytes)?);
        }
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
    /// Whether the message comes from [`PrecheckOutcome::Replace`].
    is_replaced: bool,
    /// The reservation for the message and its decoded form, or `None` if both are small.
    pub(crate) memory: Option<MemoryReservation>,
}

/// A [`RawRequest`] after decoding.
pub(crate) struct DecodedRequest<T> {
    pub(crate) message: T,
    pub(crate) is_replaced: bool,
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
    pub(crate) fn of<T>(
        request: &mut tonic::Request<T>,
        precheck: Precheck,
    ) -> Result<Self, Refusal> {
        let reader = request.extensions_mut().remove::<SessionReader>();
        let mut reader = reader.and_then(|it| it.0.lock().take()).ok_or_else(|| {
            Refusal::new(Reason::Internal, "the call has no request stream attached")
        })?;
        reader.precheck = Some(precheck);
        Ok(Self::new(reader.into_stream()))
    }

    /// Returns the next request and its reservation, or `None` at the end of the stream.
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
    ) -> Result<Option<DecodedRequest<T>>, Status> {
        let Some(received) = self.next().await else {
            return Ok(None);
        };
        let RawRequest {
            mut bytes,
            is_replaced,
            memory,
        } = received?;
        bytes.advance(PREFIX_LEN);
        let message = T::decode(bytes).map_err(|error| {
            Refusal::new(
                Reason::Invalid,
                format!("the request cannot be decoded: {error}"),
            )
        })?;
        Ok(Some(DecodedRequest {
            message,
            is_replaced,
            memory,
        }))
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

fn without_prefix(message: &[u8]) -> &[u8] {
    message.get(PREFIX_LEN..).unwrap_or_default()
}

pub(super) fn with_prefix(message: &impl Message) -> Vec<u8> {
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
    use pyramid_protocol::pb::v1::{AppendRequest, WatchRequest};

    use pyramid_runtime::net::Peer;

    use super::*;
    use crate::memory::{ClientMemory, MemoryShares};

    /// Returns a gRPC-framed append with `len` bytes of payload, which is 0 or at least 5.
    fn framed_message(len: usize) -> Vec<u8> {
        let with_records = |records_len| AppendRequest {
            records: vec![7; records_len].into(),
            ..AppendRequest::default()
        };
        let mut requests = (len.saturating_sub(5)..=len).map(with_records);
        with_prefix(&requests.find(|it| it.encoded_len() == len).unwrap())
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
        RequestReader::new(
            body,
            &bounds::APPEND_REQUEST,
            is_session,
            memory.account(&Peer::default()),
            Pool::Calls,
        )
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
        let all = [framed_message(0), framed_message(300), framed_message(5)];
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
        assert_eq!(used_bytes(&memory), [PREFIX_LEN + 500_000, 0]);
        drop(request);
        assert_eq!(used_bytes(&memory), [0, 0], "the request must be released");
    }

    #[tokio::test(start_paused = true)]
    async fn decoded_size_of_a_short_request_is_charged() {
        let memory = memory();
        let streams = vec![String::new(); 2_000];
        let bytes = with_prefix(&WatchRequest { streams });
        let mut requests = reader_with_input(&memory, false, &bytes.repeat(2), 16_000);
        requests.schema = &bounds::WATCH_REQUEST;
        let _request = requests.next().await.unwrap().ok().unwrap();
        let second = requests.next().await.unwrap().err().unwrap();
        assert_eq!(second.message(), "the call takes only one request");
        assert!(used_bytes(&memory)[0] >= bytes.len() + 2_000 * size_of::<String>());
    }

    #[tokio::test(start_paused = true)]
    async fn only_large_requests_are_prechecked() {
        let [empty, small, large] =
            [0, UNCHECKED_BYTES_MAX, UNCHECKED_BYTES_MAX + 1].map(framed_message);
        let bytes = [&large[..], &large, &small].concat();
        for part_len in [1, PREFIX_LEN + HEAD_BYTES, large.len(), bytes.len()] {
            let mut requests = reader_with_input(&memory(), true, &bytes, part_len);
            requests.precheck = Some(Box::new(|head, is_first| {
                assert_eq!(head.len(), HEAD_BYTES);
                Ok(if is_first {
                    PrecheckOutcome::Read
                } else {
                    PrecheckOutcome::Replace(framed_message(0))
                })
            }));
            for expected in [&large, &empty, &small] {
                let request = requests.next().await.unwrap().ok().unwrap();
                assert_eq!(request.is_replaced, *expected == empty, "{part_len}");
                assert_eq!(request.bytes, expected, "{part_len}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn buffered_requests_yield_in_batches() {
        for (len, count, expected) in [(0, 1_000, 32..=64), (300_000, 2, 1..=1)] {
            let bytes = framed_message(len).repeat(count);
            let requests = reader_with_input(&memory(), true, &bytes, bytes.len());
            let mut requests = requests.into_stream().boxed();
            tokio::task::yield_now().await;
            // Polling again does not help before the task has yielded.
            let ready = std::future::poll_fn(|cx| {
                let polls = (0..count).filter(|_| requests.poll_next_unpin(cx).is_ready());
                Poll::Ready(polls.count())
            })
            .await;
            assert!(expected.contains(&ready), "{ready} requests of {len} bytes");
        }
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
        let mut compressed = framed_message(5);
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

    #[test]
    fn headers_beyond_3_kib_are_charged() {
        for (query, count, expected) in [("", 15, 0), ("q", 15, 1), ("", 115, 19_400)] {
            let uri = format!("/?{}{query}", "q".repeat(159));
            let request = (0..count).fold(Request::get(uri), |it, _| it.header("a", "b"));
            let (parts, ()) = request.body(()).unwrap().into_parts();
            assert_eq!(excess_header_bytes(&parts), expected);
        }
    }
}
