//! [`Limited`]: the Writer's gRPC service with bounds on its calls: their requests' size and time, and their
//! share of the memory.
//!
//! This layer puts requests together, so that the memory of half a request is known and bounded, and sends
//! answers in parts that count until they have left the process. See [`messages`](crate::api::messages) for calls
//! that last.

use std::convert::Infallible;
use std::future::ready;
use std::mem::take;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::stream::{self, BoxStream, Empty};
use futures::{Stream, StreamExt};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use prost::Message;
use pyramid_protocol::limits::{MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX};
use pyramid_protocol::net::{Peer, SERVER_STREAM_WINDOW_BYTES};
use pyramid_protocol::pb::v1::{Reason, Refusal};
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;
use tonic::{Code, Status};

use crate::memory::{Account, ClientMemory, HeldMemory, MemoryExhausted, Share};

/// Memory of an open call: its state in HTTP/2 and in the service, and its tasks. Unit: bytes.
const CALL_BYTES: usize = 8 << 10;

/// Requests up to this length are counted with their call while they arrive. Unit: bytes.
const SHORT_BYTES: usize = 16 << 10;

/// What HTTP/2 receives for a session at most while the service does not read it. It counts from the first
/// request on: a client that takes no answers keeps the service from reading. Unit: bytes.
const UNREAD_BYTES: usize = SERVER_STREAM_WINDOW_BYTES as usize;

/// Answers are sent in parts of this length, the usual one of HTTP/2: it keeps a whole part in memory as soon
/// as a client has room for one byte of it. Unit: bytes.
const PART_BYTES: usize = 16 << 10;

/// How long a request may take to arrive. In a call with many requests: how long the rest of a request
/// may stand still.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The calls with many requests.
const SESSIONS: [&str; 2] = ["/pyramid.v1.Writer/Append", "/pyramid.v1.Writer/Attach"];

/// The calls with one request and many answers.
const READS: [&str; 2] = ["/pyramid.v1.Writer/Read", "/pyramid.v1.Writer/Watch"];

#[derive(Clone)]
pub(super) struct Limited<S> {
    pub(super) service: S,
    pub(super) memory: Arc<ClientMemory>,
}

impl<S: NamedService> NamedService for Limited<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Limited<S>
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
        let is_session = SESSIONS.contains(&parts.uri.path());
        let share = if READS.contains(&parts.uri.path()) { Share::Reads } else { Share::Calls };
        // The service refuses calls without a peer.
        let peer = parts.extensions.get::<Peer>().cloned().unwrap_or_default();
        let account = self.memory.account(&peer);
        let open = match account.hold(share, CALL_BYTES) {
            Ok(held) => held,
            Err(exhausted) => {
                let status = Refusal::from(exhausted).into_status();
                return Box::pin(ready(Ok(status.into_http())));
            }
        };
        let requests = Requests::new(body, is_session, account.clone()).into_stream();
        let body = if is_session {
            parts.extensions.insert(Messages::new(requests));
            Body::empty()
        } else {
            let frames = requests.map(|request| request.map(|request| Frame::data(request.bytes)));
            Body::new(StreamBody::new(frames))
        };
        parts.extensions.insert(account.clone());
        let response = self.service.call(Request::from_parts(parts, body));
        Box::pin(async move {
            let (mut parts, body) = response.await?.into_parts();
            let body = match parts.extensions.remove::<Answers>() {
                Some(answers) => {
                    // An answer to a read is long, and the next one is made when the client takes it.
                    let shared_bytes = if is_session { PART_BYTES } else { 1 };
                    Body::new(StreamBody::new(frames(answers, shared_bytes)))
                }
                None => body,
            };
            let answers = AnswerBody { body, rest: Bytes::new(), account, _open: open };
            Ok(Response::from_parts(parts, Body::new(answers)))
        })
    }
}

/// Answers as the frames of a body, with the status at the end. Answers that are there at the same time share a
/// frame until it has this many bytes.
fn frames(
    mut answers: Answers,
    shared_bytes: usize,
) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send {
    let (mut status, mut has_ended) = (None, false);
    stream::poll_fn(move |cx| {
        let mut data = Vec::new();
        while status.is_none() && data.len() < shared_bytes {
            match answers.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(answer))) if data.is_empty() => data = answer,
                Poll::Ready(Some(Ok(answer))) => data.extend_from_slice(&answer),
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

/// The answers of one call, in parts. The call is open as long as they are there.
///
/// The service is asked for the next answer only when the client takes the last part of the one before.
struct AnswerBody {
    body: Body,
    /// What is left of the newest answers.
    rest: Bytes,
    account: Account,
    _open: HeldMemory,
}

/// Answers that count until their last part is sent.
struct Untaken {
    data: Bytes,
    _held: HeldMemory,
}

impl AsRef<[u8]> for Untaken {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl http_body::Body for AnswerBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.rest.is_empty() {
            let frame = match std::task::ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            match frame.into_data() {
                Ok(data) => {
                    let held = self.account.answer(data.len());
                    self.rest = Bytes::from_owner(Untaken { data, _held: held });
                }
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        let part_len = self.rest.len().min(PART_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(part_len)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }
}

/// The requests of one call, as they arrive.
struct Requests {
    frames: BodyStream<Body>,
    is_session: bool,
    began: Instant,
    account: Account,
    /// Of the call until it has its requests. `None`: nothing has arrived.
    memory: Option<HeldMemory>,
    /// What has arrived and is in no message yet.
    data: Bytes,
    /// What is there of the next message, with its prefix.
    message: Vec<u8>,
    /// Length of that message, or of its prefix until this is complete.
    message_len: usize,
    /// Of that message, beyond [`SHORT_BYTES`].
    message_memory: Option<HeldMemory>,
}

impl Requests {
    fn new(body: Body, is_session: bool, account: Account) -> Self {
        Self {
            frames: BodyStream::new(body),
            is_session,
            began: Instant::now(),
            account,
            memory: None,
            data: Bytes::new(),
            message: Vec::new(),
            message_len: PREFIX_LEN,
            message_memory: None,
        }
    }

    /// Complete requests. An error is the last item: a bound is reached, or the connection is lost.
    fn into_stream(self) -> impl Stream<Item = Result<Received, Status>> + Send {
        let requests = stream::unfold(self, |mut requests| async move {
            let request = requests.next().await?;
            Some((request, requests))
        });
        requests.fuse()
    }

    async fn next(&mut self) -> Option<Result<Received, Status>> {
        loop {
            match self.take() {
                Ok(None) => {}
                Ok(Some(request)) => return Some(Ok(request)),
                Err(refusal) => return Some(Err(self.end(refusal.into()))),
            }
            let frame = match self.due() {
                Some(due) => match timeout_at(due, self.frames.next()).await {
                    Ok(frame) => frame,
                    Err(_elapsed) => return Some(Err(self.end(late().into()))),
                },
                None => self.frames.next().await,
            };
            match frame {
                // Trailers have nothing for the service.
                Some(Ok(frame)) => self.data = frame.into_data().unwrap_or_default(),
                // The client has taken the call back.
                Some(Err(status)) if status.code() == Code::Cancelled => return None,
                Some(Err(status)) => return Some(Err(self.end(status))),
                None if self.message.is_empty() => return None,
                None => {
                    let refusal = Refusal::new(Reason::Invalid, "the last request is incomplete");
                    return Some(Err(self.end(refusal.into())));
                }
            }
        }
    }

    /// Ends the requests: HTTP/2 throws away what still arrives.
    fn end(&mut self, status: Status) -> Status {
        self.frames = BodyStream::new(Body::empty());
        (self.data, self.message) = (Bytes::new(), Vec::new());
        (self.memory, self.message_memory) = (None, None);
        status
    }

    /// When the next bytes must be there. A client may leave a session open between two requests.
    fn due(&self) -> Option<Instant> {
        if !self.is_session {
            Some(self.began + REQUEST_TIMEOUT)
        } else if !self.message.is_empty() {
            Some(Instant::now() + REQUEST_TIMEOUT)
        } else {
            None
        }
    }

    /// Moves what has arrived into the message, and returns that once it is complete.
    fn take(&mut self) -> Result<Option<Received>, Refusal> {
        if self.memory.is_none() && !self.data.is_empty() {
            let unread = if self.is_session { UNREAD_BYTES } else { 0 };
            self.memory = Some(self.account.hold(Share::Calls, SHORT_BYTES + unread)?);
        }
        while !self.data.is_empty() {
            let missing = self.message_len - self.message.len();
            let part = self.data.split_to(missing.min(self.data.len()));
            self.reserve(part.len(), missing)?;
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
            return Ok(Some(Received { bytes, memory: self.message_memory.take() }));
        }
        Ok(None)
    }

    /// Checks the prefix of a message.
    fn check(&self, flag: u8, len: usize) -> Result<(), Refusal> {
        let len_max = if self.is_session { MESSAGE_BYTES_MAX } else { REQUEST_BYTES_MAX };
        let text = if flag != 0 {
            "requests must not be compressed".to_owned()
        } else if len > len_max {
            format!("the request has {len} bytes; at most {len_max} are read")
        } else {
            return Ok(());
        };
        Err(Refusal::new(Reason::Invalid, text))
    }

    /// Makes room in the message. Its buffer is doubled: half a request takes at most twice what has arrived.
    fn reserve(&mut self, part_len: usize, missing: usize) -> Result<(), MemoryExhausted> {
        let len = self.message.len();
        if len + part_len <= self.message.capacity() {
            return Ok(());
        }
        let more = missing.min(part_len.max(len));
        let counted = (len + more).saturating_sub(SHORT_BYTES);
        if let Some(memory) = &mut self.message_memory {
            memory.grow(counted)?;
        } else if counted > 0 {
            self.message_memory = Some(self.account.hold(Share::Calls, counted)?);
        }
        self.message.reserve_exact(more);
        Ok(())
    }
}

/// The client may send it again: nothing of the request was done.
fn late() -> Refusal {
    Refusal::new(
        Reason::ResourceExhausted,
        format!("the request did not arrive completely within {REQUEST_TIMEOUT:?}; send it again"),
    )
}

// Requests and answers of calls that last, on their way between a port and the [`service`](crate::api::service).
//
// tonic has a buffer for each direction of a call and keeps it as large as the longest message until the
// call ends. With many open calls that would be gigabytes. So the port puts requests together and sends
// answers itself. It exchanges both with the service in the extensions of a call, and tonic sees a call
// without messages.

/// Length of what stands in front of a message: a flag for compression, and the message's length in four bytes.
pub(crate) const PREFIX_LEN: usize = 5;

/// The messages of one direction of a call. Clones are the same stream; an extension must have them.
pub(crate) struct Messages<T>(Arc<Mutex<BoxStream<'static, Result<T, Status>>>>);

/// The answers of a call with their prefixes, as the port sends them.
pub(crate) type Answers = Messages<Vec<u8>>;

/// A complete request.
pub(crate) struct Received {
    /// With its prefix.
    pub(crate) bytes: Bytes,
    /// Its memory. `None`: it is so short that it counts with the call.
    pub(crate) memory: Option<HeldMemory>,
}

impl<T> Messages<T> {
    pub(crate) fn new(messages: impl Stream<Item = Result<T, Status>> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(messages.boxed())))
    }
}

impl<T> Clone for Messages<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Stream for Messages<T> {
    type Item = Result<T, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).poll_next_unpin(cx)
    }
}

impl Messages<Received> {
    /// The requests of a call.
    ///
    /// # Errors
    ///
    /// The port has not put them together, which is a defect of the Writer.
    pub(crate) fn of<T>(request: &mut tonic::Request<T>) -> Result<Self, Refusal> {
        request.extensions_mut().remove().ok_or_else(|| {
            Refusal::new(Reason::Internal, "the port does not hand over the requests of this call")
        })
    }

    /// The next request, and its memory. `None` at the end.
    ///
    /// # Errors
    ///
    /// The request is refused, or the connection is lost. Nothing comes after that.
    ///
    /// # Cancel safety
    ///
    /// No request is lost when dropped.
    pub(crate) async fn message<T: Message + Default>(
        &mut self,
    ) -> Result<Option<(T, Option<HeldMemory>)>, Status> {
        let Some(received) = self.next().await else { return Ok(None) };
        let Received { mut bytes, memory } = received?;
        bytes.advance(PREFIX_LEN);
        let message = T::decode(bytes).map_err(|error| {
            Refusal::new(Reason::Invalid, format!("the request cannot be decoded: {error}"))
        })?;
        Ok(Some((message, memory)))
    }
}

/// The response of a call that has many answers. The call counts as open as long as they are there.
pub(crate) fn respond<T: Message + 'static>(
    answers: impl Stream<Item = Result<T, Status>> + Send + 'static,
    open: impl Send + 'static,
) -> tonic::Response<Empty<Result<T, Status>>> {
    let answers = answers.map(move |answer| {
        let _still_open = &open;
        answer.map(|answer| with_prefix(&answer))
    });
    let mut response = tonic::Response::new(stream::empty());
    response.extensions_mut().insert(Answers::new(answers));
    response
}

fn with_prefix(message: &impl Message) -> Vec<u8> {
    let len = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_LEN + len);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    message.encode(&mut bytes).expect("a vector has room for each message");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryShares;

    /// A message of `len` bytes as gRPC frames it.
    fn framed(len: usize) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend(u32::try_from(len).unwrap().to_be_bytes());
        bytes.resize(bytes.len() + len, 7);
        bytes
    }

    /// Memory with 1 MiB for calls, and as much for answers.
    fn memory() -> Arc<ClientMemory> {
        let shares = MemoryShares { calls: 1 << 20, answers: 1 << 20, ..MemoryShares::of(0) };
        ClientMemory::new(&shares)
    }

    fn used_bytes(memory: &ClientMemory) -> [usize; 2] {
        [Share::Calls, Share::Answers].map(|share| memory.used_bytes(share).0)
    }

    /// What a client sends, in frames of at most this length, and nothing more.
    fn sent(memory: &Arc<ClientMemory>, is_session: bool, bytes: &[u8], len: usize) -> Requests {
        let frames: Vec<_> = bytes
            .chunks(len)
            .map(|part| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part))))
            .collect();
        let body = Body::new(StreamBody::new(stream::iter(frames).chain(stream::pending())));
        Requests::new(body, is_session, memory.account(&Peer::default()))
    }

    async fn refusal(memory: &Arc<ClientMemory>, is_session: bool, bytes: &[u8]) -> Refusal {
        let status = sent(memory, is_session, bytes, 16_000).next().await.unwrap().err().unwrap();
        Refusal::from_trailer(&status).unwrap()
    }

    #[tokio::test]
    async fn requests_are_complete_however_their_bytes_arrive() {
        let all = [framed(0), framed(300), framed(2)];
        let bytes = all.concat();
        let memory = memory();
        for part_len in 1..bytes.len() {
            let mut requests = sent(&memory, true, &bytes, part_len);
            for expected in &all {
                let request = requests.next().await.unwrap().ok().unwrap();
                assert_eq!(request.bytes, expected, "{part_len}");
            }
        }
        assert_eq!(used_bytes(&memory), [0, 0]);
    }

    #[tokio::test]
    async fn a_request_counts_until_it_is_processed() {
        let memory = memory();
        let mut requests = sent(&memory, true, &framed(500_000), 16_000);
        let request = requests.next().await.unwrap().ok().unwrap();
        let session = SHORT_BYTES + UNREAD_BYTES;
        assert_eq!(used_bytes(&memory), [session + PREFIX_LEN + 500_000 - SHORT_BYTES, 0]);
        drop(request);
        assert_eq!(used_bytes(&memory), [session, 0], "nothing of the request stays");
    }

    #[tokio::test(start_paused = true)]
    async fn half_a_request_is_refused_after_ten_seconds() {
        let memory = memory();
        for is_session in [false, true] {
            let began = Instant::now();
            let refusal = refusal(&memory, is_session, &framed(300)[..100]).await;
            assert_eq!((refusal.reason(), refusal.retry), (Reason::ResourceExhausted, true));
            assert_eq!(began.elapsed().as_secs(), REQUEST_TIMEOUT.as_secs());
            assert_eq!(used_bytes(&memory), [0, 0], "it is free again");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_have_a_size_limit_and_share_the_memory() {
        let memory = memory();
        let began = Instant::now();
        let long = framed(REQUEST_BYTES_MAX + 1);
        assert_eq!(refusal(&memory, false, &long[..100]).await.reason(), Reason::Invalid);
        let mut compressed = framed(1);
        compressed[0] = 1;
        assert_eq!(refusal(&memory, true, &compressed).await.reason(), Reason::Invalid);
        // Only what has arrived counts, and this is more than there is.
        let large = framed(MESSAGE_BYTES_MAX);
        let refused = refusal(&memory, true, &large[..1 << 20]).await;
        assert_eq!(refused.reason(), Reason::ResourceExhausted);
        assert_eq!(began.elapsed(), Duration::ZERO, "all are refused at once");
    }

    #[tokio::test]
    async fn answers_count_until_they_are_sent() {
        let memory = memory();
        let account = memory.account(&Peer::default());
        let answers = stream::iter([vec![7; 10], vec![7; 99_990], vec![7; 5]].map(Ok));
        let body = Body::new(StreamBody::new(frames(Answers::new(answers), PART_BYTES)));
        let open = account.hold(Share::Calls, CALL_BYTES).unwrap();
        let answers = AnswerBody { body, rest: Bytes::new(), account, _open: open };
        let mut parts = BodyStream::new(answers);
        let mut sent = Vec::new();
        while let Ok(part) = parts.next().await.unwrap().unwrap().into_data() {
            sent.push(part);
        }
        assert_eq!(sent.iter().map(Bytes::len).sum::<usize>(), 100_005);
        assert_eq!(sent.iter().map(Bytes::len).max(), Some(PART_BYTES));
        assert!(parts.next().await.is_none(), "the status was the end");
        // The connection still has them.
        assert_eq!(used_bytes(&memory), [CALL_BYTES, 100_005]);
        drop(sent);
        drop(parts);
        assert_eq!(used_bytes(&memory), [0, 0]);
    }
}
