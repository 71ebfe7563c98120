//! [`Failure`]: an error in Kafka's terms, and its translation from a Writer's refusal.

use pyramid_protocol::pb::v1::{Effect, Reason, Refusal};

/// The error codes of Kafka's protocol that the port returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
pub(crate) enum ErrorCode {
    CorruptMessage = 2,
    UnknownTopicOrPartition = 3,
    LeaderNotAvailable = 5,
    /// Clients retry after this code, and assume that the records may have been written.
    RequestTimedOut = 7,
    MessageTooLarge = 10,
    InvalidTopic = 17,
    TopicAuthorizationFailed = 29,
    GroupAuthorizationFailed = 30,
    UnsupportedVersion = 35,
    TopicAlreadyExists = 36,
    PolicyViolation = 44,
    OutOfOrderSequenceNumber = 45,
    InvalidProducerEpoch = 47,
    TransactionalIdAuthorizationFailed = 53,
    UnknownProducerId = 59,
    InvalidRecord = 87,
}

/// The failure of a request, or of one of its topics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) code: ErrorCode,
    pub(crate) reason: String,
}

impl Failure {
    pub(crate) fn new(code: ErrorCode, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { code, reason }
    }

    pub(crate) fn transaction() -> Self {
        Self::new(
            ErrorCode::TransactionalIdAuthorizationFailed,
            "transactions are not supported by Pyramid; remove transactional.id",
        )
    }

    pub(crate) fn unknown_producer() -> Self {
        Self::new(
            ErrorCode::UnknownProducerId,
            "the stream does not know this producer: it was evicted while idle, the stream was \
             recreated, or a recovery lost its records; after a recovery, send them again",
        )
    }

    pub(crate) fn old_epoch() -> Self {
        Self::new(
            ErrorCode::InvalidProducerEpoch,
            "a later epoch of this producer has replaced that of the batch",
        )
    }

    /// Returns whether the client should resend, without knowing what was written.
    pub(crate) fn is_transient(&self) -> bool {
        self.code == ErrorCode::RequestTimedOut
    }
}

/// The refusals that resending does not overcome. The others include a fenced or recovered
/// producer, which the next connection registers again.
const FINAL_REFUSALS: [(Reason, ErrorCode); 5] = [
    (Reason::Invalid, ErrorCode::InvalidRecord),
    (Reason::NotFound, ErrorCode::UnknownTopicOrPartition),
    (Reason::Denied, ErrorCode::TopicAuthorizationFailed),
    (Reason::Closed, ErrorCode::PolicyViolation),
    (Reason::OutOfOrder, ErrorCode::OutOfOrderSequenceNumber),
];

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        // A sequence that is too old to be compared has an unknown effect, but no resend can succeed.
        let is_final =
            refusal.effect() == Effect::NoEffect || refusal.reason() == Reason::OutOfOrder;
        let reason = is_final.then(|| refusal.reason());
        if reason == Some(Reason::UnknownProducer) {
            return Self::unknown_producer();
        }
        let found = FINAL_REFUSALS.iter().find(|(it, _)| Some(*it) == reason);
        let code = found.map_or(ErrorCode::RequestTimedOut, |(_, code)| *code);
        Self::new(code, refusal.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_is_a_timeout_unless_out_of_order() {
        for reason in (0..).map_while(|number: i32| Reason::try_from(number).ok()) {
            let failure = Failure::from(Refusal::unknown(reason, ""));
            let expected = if reason == Reason::OutOfOrder {
                ErrorCode::OutOfOrderSequenceNumber
            } else {
                ErrorCode::RequestTimedOut
            };
            assert_eq!(failure.code, expected, "{reason:?}");
        }
    }
}
