//! The error model shared by all services. This is the only module that chooses gRPC codes.
//!
//! Streaming calls send a [`Refusal`] as a response message. Unary calls return it in the status
//! trailer `pyramid-refusal-bin`.

use prost::Message;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::pb::v1::refusal::Detail;
use crate::pb::v1::{Effect, Reason, Refusal};

/// The name of the trailer that carries the encoded refusal of a unary call.
pub const TRAILER: &str = "pyramid-refusal-bin";

impl Refusal {
    /// Creates a refusal for a request that had no effect. The reason determines `retry`.
    #[must_use]
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            effect: Effect::NoEffect.into(),
            retry: may_succeed_later(reason),
            retry_after_ms: 0,
            resend_wait_ms: 0,
            message: message.into(),
            detail: None,
        }
    }

    /// Creates a refusal for a request that may have been written, or may still be.
    #[must_use]
    pub fn unknown(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            effect: Effect::Unknown.into(),
            ..Self::new(reason, message)
        }
    }

    /// Adapts the refusal to an append. An append without a producer is not retried if it may have
    /// been written, because the Writer would write it twice.
    #[must_use]
    pub fn for_append(self, has_producer: bool) -> Self {
        let is_safe = has_producer || self.effect() == Effect::NoEffect;
        Self {
            retry: self.retry && is_safe,
            ..self
        }
    }

    /// Adds a detail that the caller can act on.
    #[must_use]
    pub fn with_detail(self, detail: Detail) -> Self {
        Self {
            detail: Some(detail),
            ..self
        }
    }

    /// Marks the request as retryable after the given delay.
    #[must_use]
    pub fn with_retry_after_ms(self, retry_after_ms: u32) -> Self {
        Self {
            retry: true,
            retry_after_ms,
            ..self
        }
    }

    /// Converts the refusal into the status of a unary call.
    #[must_use]
    pub fn into_status(self) -> Status {
        self.to_status(code(self.reason()))
    }

    /// Converts the refusal into the status of a call that has waited for as long as it was asked to.
    #[must_use]
    pub fn into_timeout_status(self) -> Status {
        self.to_status(Code::DeadlineExceeded)
    }

    fn to_status(&self, code: Code) -> Status {
        let mut status = Status::new(code, self.message.clone());
        status
            .metadata_mut()
            .insert_bin(TRAILER, MetadataValue::from_bytes(&self.encode_to_vec()));
        status
    }

    /// Extracts the refusal from a status trailer. Returns `None` if the status is not from a
    /// Pyramid service or the connection was lost.
    #[must_use]
    pub fn from_trailer(status: &Status) -> Option<Self> {
        let value = status.metadata().get_bin(TRAILER)?;
        Self::decode(value.to_bytes().ok()?).ok()
    }

    /// Extracts the refusal from a status, or infers one from its code, assuming that the call has
    /// side effects.
    #[must_use]
    pub fn from_status(status: &Status) -> Self {
        Self::from_trailer(status).unwrap_or_else(|| match status.code() {
            Code::InvalidArgument | Code::OutOfRange => {
                Self::new(Reason::Invalid, status.message())
            }
            Code::PermissionDenied | Code::Unauthenticated => {
                Self::new(Reason::Denied, status.message())
            }
            Code::NotFound => Self::new(Reason::NotFound, status.message()),
            // gRPC servers respond without a message when they do not know the service.
            Code::Unimplemented if status.message().is_empty() => Self::new(
                Reason::Unimplemented,
                "the server at this address does not implement this call; is it the Writer's \
                 port?",
            ),
            Code::Unimplemented => Self::new(Reason::Unimplemented, status.message()),
            Code::ResourceExhausted => Self::new(Reason::ResourceExhausted, status.message()),
            // The connection may have broken after the server received the request.
            Code::Ok
            | Code::Cancelled
            | Code::Unknown
            | Code::DeadlineExceeded
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::Aborted
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss => Self::unknown(Reason::Unavailable, status.message()),
        })
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        refusal.into_status()
    }
}

/// Returns whether the same request should be resent. See `Refusal.retry` in `types.proto`.
#[must_use]
pub fn may_succeed_later(reason: Reason) -> bool {
    match reason {
        // The append is resent in a new session, after those that were refused before it.
        Reason::SessionBroken => true,
        Reason::ResourceExhausted
        | Reason::WalFull
        | Reason::NotLeader
        | Reason::Unavailable
        | Reason::Dropped => true,
        Reason::Unspecified
        | Reason::Invalid
        | Reason::NotFound
        | Reason::Closed
        | Reason::StreamRecreated
        | Reason::WrongOffset
        | Reason::EpochChanged
        | Reason::ProducerFenced
        | Reason::OutOfOrder
        | Reason::UnknownProducer
        | Reason::WriterRecovered
        | Reason::TooManyProducers
        | Reason::KeyChanged
        | Reason::WrongCursor
        | Reason::TooManyCursors
        | Reason::CursorsLost
        | Reason::Trimmed
        | Reason::AheadOfStream
        | Reason::AlreadyExists
        | Reason::EpochUnknown
        | Reason::WrongCluster
        | Reason::StaleTerm
        | Reason::Damaged
        | Reason::Internal
        | Reason::Unimplemented
        | Reason::Denied => false,
    }
}

/// Maps a reason to the gRPC code that indicates what the client should do: never retry
/// (`INVALID_ARGUMENT`), reread the stream's state (`ABORTED`), retry here or elsewhere
/// (`UNAVAILABLE`), wait (`RESOURCE_EXHAUSTED`), or report a bug (`INTERNAL`).
fn code(reason: Reason) -> Code {
    match reason {
        Reason::Invalid => Code::InvalidArgument,
        Reason::NotFound | Reason::UnknownProducer => Code::NotFound,
        Reason::Closed
        | Reason::EpochUnknown
        | Reason::WrongCluster
        | Reason::TooManyProducers
        | Reason::TooManyCursors
        | Reason::CursorsLost => Code::FailedPrecondition,
        Reason::StreamRecreated
        | Reason::WrongOffset
        | Reason::EpochChanged
        | Reason::StaleTerm
        | Reason::ProducerFenced
        | Reason::WriterRecovered
        | Reason::OutOfOrder
        | Reason::KeyChanged
        | Reason::WrongCursor
        | Reason::SessionBroken => Code::Aborted,
        Reason::ResourceExhausted | Reason::WalFull => Code::ResourceExhausted,
        Reason::NotLeader | Reason::Unavailable | Reason::Dropped => Code::Unavailable,
        Reason::Trimmed | Reason::AheadOfStream => Code::OutOfRange,
        Reason::AlreadyExists => Code::AlreadyExists,
        Reason::Damaged => Code::DataLoss,
        Reason::Unspecified | Reason::Internal => Code::Internal,
        Reason::Unimplemented => Code::Unimplemented,
        Reason::Denied => Code::PermissionDenied,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_reasons_are_retried() {
        let reasons = (0..).map_while(|number| Reason::try_from(number).ok());
        let retried: Vec<_> = reasons
            .filter(|reason| Refusal::new(*reason, "test").retry)
            .collect();
        let expected = [
            Reason::SessionBroken,
            Reason::ResourceExhausted,
            Reason::WalFull,
            Reason::NotLeader,
            Reason::Unavailable,
            Reason::Dropped,
        ];
        assert_eq!(retried, expected);
    }

    #[test]
    fn unknown_effect_is_retried_only_with_a_producer() {
        let refused = Refusal::new(Reason::Unavailable, "test");
        let unknown = Refusal::unknown(Reason::Unavailable, "test");
        let fenced = Refusal::unknown(Reason::ProducerFenced, "test");
        let retry =
            |refusal: &Refusal| [false, true].map(|has| refusal.clone().for_append(has).retry);
        assert_eq!(
            [&refused, &unknown, &fenced].map(retry),
            [[true, true], [false, true], [false, false]]
        );
    }

    #[test]
    fn a_refusal_survives_the_trailer() {
        let refusal = Refusal::new(Reason::Trimmed, "offset 3 is trimmed; the first is 7")
            .with_detail(Detail::FirstOffset(7));
        let status = refusal.clone().into_status();
        assert_eq!(status.code(), Code::OutOfRange);
        assert_eq!(Refusal::from_status(&status), refusal);
    }

    #[test]
    fn a_broken_connection_leaves_the_effect_unknown() {
        let refusal = Refusal::from_status(&Status::unavailable("connection reset"));
        assert_eq!(
            (refusal.effect(), refusal.retry, refusal.reason()),
            (Effect::Unknown, true, Reason::Unavailable)
        );
    }

    #[test]
    fn unknown_service_hints_at_a_wrong_port() {
        let refusal = Refusal::from_status(&Status::unimplemented(""));
        assert!(
            refusal.message.contains("is it the Writer's port?"),
            "{}",
            refusal.message
        );
        let with_message = Refusal::from_status(&Status::unimplemented("not built"));
        assert_eq!(
            with_message,
            Refusal::new(Reason::Unimplemented, "not built")
        );
    }

    #[test]
    fn plain_invalid_argument_status_has_no_effect() {
        let refusal = Refusal::from_status(&Status::invalid_argument("no"));
        assert_eq!(
            (refusal.effect(), refusal.retry, refusal.reason()),
            (Effect::NoEffect, false, Reason::Invalid)
        );
    }
}
