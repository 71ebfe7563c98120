//! Serves one gRPC `Append` call.
//!
//! The call runs in a task of its own, and reads a request only if it has room for the response. Its
//! appends therefore complete and release their memory, whether or not the client reads responses.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, FuturesOrdered};
use prost::Message as _;
use pyramid_protocol::bounds::APPEND_REQUEST;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::{self as pb, Refusal};
use pyramid_runtime::Reservation;
use tokio::sync::mpsc::{self, OwnedPermit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::connection::BusyGuard;
use super::limits::{
    APPEND_COPIES, CALL_APPENDS_MAX, COVERED_RESPONSES, Limits, RESPONSE_BYTES, STALL_TIMEOUT,
    too_many_calls,
};
use super::upload::{self, Upload};
use super::{AppendSessions, ResponseStream, invalid_argument};
use crate::application::cursor_request::refuse_relayed_probe;

/// The reservation up to which the memory of the call covers what an append leaves in its session.
const COVERED_BYTES_MAX: usize = APPEND_COPIES * (16 << 10);

/// Starts the call, and returns its responses in the order of the requests.
pub(super) async fn start(
    sessions: AppendSessions,
    upload: Upload,
    busy: BusyGuard,
) -> Result<ResponseStream<pb::AppendResponse>, Status> {
    let limits = upload.limits();
    let reservation = limits.admit_append_call().await?;
    let (sender, responses) = mpsc::channel(CALL_APPENDS_MAX);
    let queue = ResponseQueue {
        sender,
        covered: Arc::new(Semaphore::new(COVERED_RESPONSES)),
        limits,
    };
    let mut call = AppendCall {
        sessions,
        in_flight: FuturesOrdered::new(),
        largest: None,
    };
    let mut task = JoinSet::new();
    task.spawn(async move {
        let _busy = busy;
        let mut reservation = reservation;
        let ended = call.forward(upload, queue, &mut reservation).await;
        // The status says that requests without a response had no effect.
        call.drain().await;
        ended
    });
    let failure = async move {
        let ended = task.join_next().await?;
        ended
            .unwrap_or_else(|error| Err(Status::internal(error.to_string())))
            .err()
    };
    let failure = stream::once(failure).filter_map(ready).map(Err);
    let responses = ReceiverStream::new(responses).map(|(response, _memory)| Ok(response));
    Ok(Box::pin(responses.chain(failure)))
}

/// The responses that the client has not taken yet.
struct ResponseQueue {
    sender: mpsc::Sender<(pb::AppendResponse, ResponseMemory)>,
    /// Has a permit for each response that the memory of the call covers.
    covered: Arc<Semaphore>,
    limits: Arc<Limits>,
}

/// The room for one response.
struct ResponseSlot {
    place: OwnedPermit<(pb::AppendResponse, ResponseMemory)>,
    memory: ResponseMemory,
}

enum ResponseMemory {
    Covered { _permit: OwnedSemaphorePermit },
    Borrowed { _reservation: Reservation },
}

impl ResponseQueue {
    /// Waits for room, or returns `None` if the client has gone. Beyond its own memory, a call borrows
    /// what no other client needs. This method is cancel safe.
    async fn reserve(&self) -> Option<ResponseSlot> {
        let place = self.sender.clone().reserve_owned().await.ok()?;
        let is_full = self.covered.available_permits() == 0;
        let memory =
            if is_full && let Some(_reservation) = self.limits.try_reserve_spare(RESPONSE_BYTES) {
                ResponseMemory::Borrowed { _reservation }
            } else {
                let _permit = Arc::clone(&self.covered).acquire_owned().await.ok()?;
                ResponseMemory::Covered { _permit }
            };
        Some(ResponseSlot { place, memory })
    }
}

impl ResponseSlot {
    fn send(self, result: Result<pb::Appended, Refusal>) {
        let result = Some(result.map_or_else(AppendResult::Refused, AppendResult::Appended));
        self.place
            .send((pb::AppendResponse { result }, self.memory));
    }
}

struct AppendCall {
    sessions: AppendSessions,
    in_flight: FuturesOrdered<BoxFuture<'static, CompletedAppend>>,
    /// The reservation of the largest completed append. tonic keeps a buffer of that size for as
    /// long as the session is open.
    largest: Option<Reservation>,
}

struct CompletedAppend {
    stream: String,
    result: Result<pb::Appended, Refusal>,
    slot: ResponseSlot,
    reservation: Reservation,
}

impl AppendCall {
    /// Forwards requests until they end, or until the idle call loses its memory,
    /// `call_reservation`.
    async fn forward(
        &mut self,
        mut upload: Upload,
        responses: ResponseQueue,
        call_reservation: &mut Reservation,
    ) -> Result<(), Status> {
        loop {
            if self
                .largest
                .as_ref()
                .is_some_and(|largest| largest.budget().is_contended())
            {
                self.drain().await;
                self.close_sessions();
            }
            let client = async { (responses.reserve().await, upload.wait_for_data().await) };
            let reclaimed = async {
                self.drain().await;
                self.settle_during(call_reservation.reclaimed_after(STALL_TIMEOUT))
                    .await;
            };
            let (slot, has_data) = tokio::select! {
                biased;
                () = reclaimed => return Err(too_many_calls().into()),
                next = client => next,
            };
            let (Some(slot), true) = (slot, has_data.map_err(Refusal::from)?) else {
                return Ok(());
            };
            let received = self.settle_during(upload.receive_message()).await;
            let (message, mut reservation) = received.map_err(|error| self.refuse_upload(error))?;
            let (stream, request) = decode(message).map_err(|error| {
                invalid_argument(&format!("the request cannot be decoded: {error}"))
            })?;
            let pending = match request {
                Ok(request) => {
                    if request.cursor.is_some() {
                        let covered = Box::pin(upload.cover_cursor(reservation, &request));
                        let covered = self.settle_during(covered).await;
                        reservation = covered.map_err(|error| self.refuse_upload(error))?;
                    }
                    self.sessions.append(request).await?
                }
                Err(refusal) => self.sessions.refuse(&stream, refusal)?,
            };
            self.in_flight.push_back(Box::pin(async move {
                CompletedAppend {
                    stream,
                    result: pending.into_result().await,
                    slot,
                    reservation,
                }
            }));
        }
    }

    /// Records a request that was not received, and returns the refusal that ends the call.
    fn refuse_upload(&self, error: upload::Error) -> Refusal {
        let refusal = Refusal::from(error);
        self.sessions
            .service
            .board
            .appends()
            .record_refusal("", &refusal);
        refusal
    }

    /// Waits for `work`. In the meantime, it responds to appends, and then gives up the buffers of
    /// the sessions if an append waits for memory. That can be the call's own next append.
    async fn settle_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let settle = async {
            self.drain().await;
            if let Some(largest) = &self.largest {
                largest.budget().contended().await;
                self.close_sessions();
            }
        };
        tokio::select! {
            biased;
            () = settle => {}
            output = &mut work => return output,
        }
        work.await
    }

    /// Responds to all appends in flight. This method is cancel safe.
    async fn drain(&mut self) {
        while let Some(completed) = self.in_flight.next().await {
            let CompletedAppend {
                stream,
                result,
                slot,
                reservation,
            } = completed;
            if result.is_err() {
                self.sessions.mark_refused(&stream);
            }
            if reservation.bytes()
                > self
                    .largest
                    .as_ref()
                    .map_or(COVERED_BYTES_MAX, Reservation::bytes)
            {
                self.largest = Some(reservation);
            }
            slot.send(result);
        }
    }

    /// Frees the buffers of the sessions, which must have no append in flight.
    fn close_sessions(&mut self) {
        self.sessions.by_writer.clear();
        self.largest = None;
    }
}

/// The stream of an `AppendRequest`.
#[derive(prost::Message)]
struct RequestStream {
    #[prost(string, tag = "1")]
    stream: String,
}

/// Returns the stream of a request, and the request unless it exceeds its bounds, or has a cursor that
/// is invalid or cannot match.
fn decode(
    message: Bytes,
) -> Result<(String, Result<pb::AppendRequest, Refusal>), prost::DecodeError> {
    let RequestStream { stream } = RequestStream::decode(message.clone())?;
    if let Err(refusal) = APPEND_REQUEST.check(&message) {
        return Ok((stream, Err(refusal)));
    }
    let request = pb::AppendRequest::decode(message)?;
    let has_records = request.has_records();
    let checked = request
        .cursor
        .as_ref()
        .map_or(Ok(()), |cursor| cursor.validate(has_records));
    let checked = checked.and_then(|()| refuse_relayed_probe(&request));
    Ok((stream, checked.map(|()| request)))
}

#[cfg(test)]
mod tests {
    use pyramid_client::fake_writer::request;

    use super::*;

    #[test]
    fn first_probe_of_a_relay_needs_no_writer() {
        for (name, is_refused) in [("s:a#0/0", true), ("s:a#0/2", false)] {
            let position = "1:0:9007199254740991".to_owned();
            let request = pb::AppendRequest {
                cursor: Some(pb::CursorUpdate {
                    name: name.to_owned(),
                    base: position.clone(),
                    next: position,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let (_, request) = decode(request.encode_to_vec().into()).unwrap();
            let reason = request.err().map(|it| it.reason());
            assert_eq!(reason, is_refused.then_some(pb::Reason::WrongCursor));
        }
    }

    #[test]
    fn request_with_an_unknown_field_is_refused() {
        let field_15 = [0x78, 1];
        let message = [request("a", "x").encode_to_vec().as_slice(), &field_15].concat();
        let (stream, request) = decode(message.into()).unwrap();
        assert_eq!(
            (stream.as_str(), request.unwrap_err().reason()),
            ("a", pb::Reason::Invalid)
        );
    }
}
