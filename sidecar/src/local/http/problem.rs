//! [`Problem`]: a refusal as an HTTP response, in the format of RFC 9457.

use axum::extract::rejection::PathRejection;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{Effect, Reason, Refusal};
use pyramid_runtime::text::truncate;
use serde_json::{Value, json};

use super::{cursor_json, token};
use crate::local::upload;

/// The limit for a message, which may quote the request.
const DETAIL_BYTES_MAX: usize = 1_000;

/// A refusal and its HTTP status.
#[derive(Debug)]
pub(crate) struct Problem {
    pub(super) status: StatusCode,
    pub(super) refusal: Refusal,
    /// The records of a split body that were acknowledged before the refusal.
    pub(super) record_count: Option<u64>,
    /// The first line of a split body that was not written, if that is certain.
    pub(super) next_line: Option<u64>,
}

impl Problem {
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Refusal::new(Reason::Invalid, message).into()
    }

    pub(super) fn too_large(message: impl Into<String>) -> Self {
        Self::invalid(message).with_status(StatusCode::PAYLOAD_TOO_LARGE)
    }

    pub(super) fn unsupported(message: &str) -> Self {
        Self::invalid(message).with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE)
    }

    pub(super) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    pub(super) fn to_json(&self) -> Value {
        let Self {
            status,
            refusal,
            record_count,
            next_line,
        } = self;
        let mut problem = json!({
            "title": status.canonical_reason(),
            "status": status.as_u16(),
            "detail": truncate(&refusal.message, DETAIL_BYTES_MAX),
            "reason": refusal.reason().as_str_name(),
            "effect": refusal.effect().as_str_name(),
            "retry": refusal.retry,
        });
        let detail = match &refusal.detail {
            Some(Detail::FirstOffset(offset)) => Some(("first_offset", json!(offset))),
            Some(Detail::NextOffset(offset)) => Some(("next_offset", json!(offset))),
            Some(Detail::SafeOffset(offset)) => Some(("safe_offset", json!(offset))),
            Some(Detail::ExpectedSequence(number)) => Some(("expected_sequence", json!(number))),
            Some(Detail::WaitFor(at)) => {
                Some(("wait_for", json!(token(at.stream_id, at.epoch, at.offset))))
            }
            Some(Detail::CursorValue(value)) => Some(("cursor_value", cursor_json(value))),
            Some(
                Detail::NewStreamId(_) | Detail::LeaderAddress(_) | Detail::MissingPermission(_),
            )
            | None => None,
        };
        if let Some(((name, value), fields)) = detail.zip(problem.as_object_mut()) {
            fields.insert(name.to_owned(), value);
        }
        for (name, number) in [("record_count", record_count), ("next_line", next_line)] {
            if let Some((number, fields)) = number.zip(problem.as_object_mut()) {
                fields.insert(name.to_owned(), number.into());
            }
        }
        problem
    }
}

const UNKNOWN_PRODUCER_DETAIL: &str = "this producer is unknown, and may have been removed; find \
    out which of your records the stream has, then POST to producers/NAME?allow_restart=true and \
    start at sequence 0";

impl From<Refusal> for Problem {
    fn from(mut refusal: Refusal) -> Self {
        // The Writer's advice names a gRPC method.
        if refusal.reason() == Reason::UnknownProducer {
            UNKNOWN_PRODUCER_DETAIL.clone_into(&mut refusal.message);
        }
        Self {
            status: status(&refusal),
            refusal,
            record_count: None,
            next_line: None,
        }
    }
}

impl From<tonic::Status> for Problem {
    fn from(status: tonic::Status) -> Self {
        Refusal::from_status(&status).into()
    }
}

impl From<upload::Error> for Problem {
    fn from(error: upload::Error) -> Self {
        let problem = Self::from(Refusal::from(error));
        match error {
            upload::Error::TooLarge => problem.with_status(StatusCode::PAYLOAD_TOO_LARGE),
            upload::Error::Stalled => problem.with_status(StatusCode::REQUEST_TIMEOUT),
            upload::Error::Malformed | upload::Error::InvalidGzip | upload::Error::Busy => problem,
        }
    }
}

impl From<PathRejection> for Problem {
    fn from(rejection: PathRejection) -> Self {
        Self::invalid(rejection.body_text())
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let content_type = [(CONTENT_TYPE, "application/problem+json")];
        let mut response = (self.status, content_type, self.to_json().to_string()).into_response();
        if self.refusal.retry {
            let seconds = self.refusal.retry_after_ms.div_ceil(1_000).max(1);
            response
                .headers_mut()
                .insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

/// Chooses the status. HTTP clients resend after 429 and 503 by themselves, so those are used only
/// if that is safe.
fn status(refusal: &Refusal) -> StatusCode {
    if refusal.effect() != Effect::NoEffect && !refusal.retry {
        return StatusCode::INTERNAL_SERVER_ERROR;
    }
    match refusal.reason() {
        Reason::Invalid => StatusCode::BAD_REQUEST,
        Reason::Denied => StatusCode::FORBIDDEN,
        Reason::NotFound | Reason::UnknownProducer => StatusCode::NOT_FOUND,
        Reason::Trimmed => StatusCode::GONE,
        Reason::AheadOfStream => StatusCode::RANGE_NOT_SATISFIABLE,
        Reason::WrongOffset
        | Reason::KeyChanged
        | Reason::StreamRecreated
        | Reason::EpochChanged
        | Reason::EpochUnknown => StatusCode::PRECONDITION_FAILED,
        Reason::Closed
        | Reason::ProducerFenced
        | Reason::OutOfOrder
        | Reason::WriterRecovered
        | Reason::TooManyProducers
        | Reason::WrongCursor
        | Reason::TooManyCursors
        | Reason::CursorsLost
        | Reason::WrongCluster
        | Reason::StaleTerm
        | Reason::AlreadyExists => StatusCode::CONFLICT,
        Reason::ResourceExhausted | Reason::WalFull => StatusCode::TOO_MANY_REQUESTS,
        Reason::NotLeader | Reason::Unavailable | Reason::Dropped | Reason::SessionBroken => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        // A newer Writer may return a reason that this pusher does not know.
        Reason::Unspecified if refusal.retry => StatusCode::SERVICE_UNAVAILABLE,
        Reason::Unspecified | Reason::Damaged | Reason::Internal | Reason::Unimplemented => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_safe_retry_is_invited() {
        let lost = Refusal::unknown(Reason::Unavailable, "lost");
        for (has_producer, expected) in [(true, (503, true)), (false, (500, false))] {
            let response = Problem::from(lost.clone().for_append(has_producer)).into_response();
            let invites_retry = response.headers().contains_key(RETRY_AFTER);
            assert_eq!((response.status().as_u16(), invites_retry), expected);
        }
    }

    #[test]
    fn unknown_reason_keeps_its_retry() {
        for (retry, expected) in [(true, 503), (false, 500)] {
            let refusal = Refusal {
                reason: 999,
                retry,
                ..Refusal::new(Reason::Invalid, "new")
            };
            assert_eq!(Problem::from(refusal).status.as_u16(), expected);
        }
    }
}
