//! Requests and answers of calls that last, on their way between a port and the [`service`](crate::api::service).
//!
//! tonic has a buffer for each direction of a call and keeps it as large as the longest message until the
//! call ends. With many open calls that would be gigabytes. So the port puts requests together and sends
//! answers itself. It exchanges both with the service in the extensions of a call, and tonic sees a call
//! without messages.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::stream::{BoxStream, Empty};
use futures::{Stream, StreamExt as _, stream};
use prost::Message;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use tonic::{Request, Response, Status};

use crate::memory::HeldMemory;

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
    pub(crate) fn of<T>(request: &mut Request<T>) -> Result<Self, Refusal> {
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
) -> Response<Empty<Result<T, Status>>> {
    let answers = answers.map(move |answer| {
        let _still_open = &open;
        answer.map(|answer| with_prefix(&answer))
    });
    let mut response = Response::new(stream::empty());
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
