//! The response of a gRPC read.
//!
//! tonic would encode each message into a buffer that the call keeps until it ends, and that cannot
//! be taken back from a stalled client. The response therefore bypasses tonic: the service returns
//! no messages, and an extension with the real body.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use bytes::{BufMut as _, Bytes};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::Message as _;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{self as pb, Refusal};
use pyramid_protocol::{Batch, Offset, Position};

use super::read::{Format, LocalRead, Message, PART_BYTES, ReadLimit};
use super::{LocalService, ResponseStream};

/// The extension with the body. Extensions must be `Clone`.
#[derive(Clone)]
struct ReadBody(Arc<Mutex<Body>>);

/// Starts a read. The response must pass through [`with_read_body`].
pub(super) fn respond(
    service: &LocalService,
    request: pb::ReadRequest,
) -> Result<tonic::Response<ResponseStream<pb::ReadResponse>>, Refusal> {
    let limit = |max: u64| (max > 0).then_some(max);
    let limit = ReadLimit::new(limit(request.max_records), limit(request.max_bytes));
    let mut read = LocalRead::open(service, request)?;
    let parts = stream::once(async move {
        let (first, rest) = match read.start().await {
            Ok((at, start)) => (
                Item::Start(start),
                Some(read.into_parts(at, limit, GrpcFormat)),
            ),
            Err(refusal) => (Item::Refused(refusal), None),
        };
        stream::iter([Ok(Bytes::from(encode(first)))]).chain(stream::iter(rest).flatten())
    });
    let mut trailers = HeaderMap::new();
    trailers.insert(tonic::Status::GRPC_STATUS, HeaderValue::from(0));
    let frames = parts
        .flatten()
        .map_ok(Frame::data)
        .chain(stream::iter([Ok(Frame::trailers(trailers))]));
    let mut response = tonic::Response::new(stream::empty().boxed());
    let body = Body::new(StreamBody::new(frames));
    response
        .extensions_mut()
        .insert(ReadBody(Arc::new(Mutex::new(body))));
    Ok(response)
}

/// Gives the response to a read its body, and leaves other responses unchanged.
pub(super) fn with_read_body(mut response: Response) -> Response {
    if let Some(ReadBody(body)) = response.extensions_mut().remove() {
        *response.body_mut() = std::mem::take(&mut *body.lock());
    }
    response
}

/// Encodes a message with gRPC's prefix: a compression flag and a four-byte length.
fn encode(item: Item) -> Vec<u8> {
    let response = pb::ReadResponse { item: Some(item) };
    let len = response.encoded_len();
    let mut bytes = Vec::with_capacity(5 + len);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    response
        .encode(&mut bytes)
        .expect("a vector grows as needed");
    bytes
}

#[derive(Clone, Copy)]
struct GrpcFormat;

/// Small batches share a message up to this size, which leaves room for their tags in one part.
const GROUP_BYTES_MAX: usize = PART_BYTES / 4 * 3;

impl Format for GrpcFormat {
    fn messages(
        self,
        batches: Vec<Batch>,
        mut limit: ReadLimit,
    ) -> impl Iterator<Item = Result<Message, Refusal>> + Send {
        let mut batches = batches.into_iter().peekable();
        std::iter::from_fn(move || {
            let mut next = batches.peek()?.base_offset;
            let mut group = vec![];
            let mut group_bytes = 0;
            while let Some(batch) = batches
                .next_if(|it| group.is_empty() || group_bytes + it.encoded_len() <= GROUP_BYTES_MAX)
            {
                if limit.admit(batch.record_count, batch.encoded_len()) {
                    next = batch.next_offset();
                    group_bytes += batch.encoded_len();
                    group.push(batch.encode());
                }
            }
            let bytes = match group.is_empty() {
                true => Vec::new(),
                false => encode(Item::Batches(pb::ReadBatches { batches: group })),
            };
            Some(Ok(Message { bytes, next, limit }))
        })
    }

    fn progress(&self, _next: Position) -> Vec<u8> {
        Vec::new()
    }

    fn caught_up(&self, next: Offset) -> Vec<u8> {
        encode(Item::CaughtUp(pb::CaughtUp {
            next_offset: next.get(),
        }))
    }

    fn failure(&self, refusal: Refusal) -> Vec<u8> {
        encode(Item::Refused(refusal))
    }

    fn aborts_after_failure(&self) -> bool {
        false
    }
}
