//! Exponential backoff for failed reconciliations.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use kube::{Resource, ResourceExt};
use parking_lot::Mutex;

use crate::writer_client::AdminError;

/// The delay after the first failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The maximum delay after a permanent failure.
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// The maximum delay after a transient failure. It stays below 15 seconds including jitter.
const TRANSIENT_BACKOFF_MAX: Duration = Duration::from_secs(12);
/// The number of doublings after which the backoff has always reached [`BACKOFF_MAX`].
const DOUBLINGS_MAX: u32 = 16;
/// The maximum jitter that is added to a delay, so that objects that fail together are not retried
/// together.
const JITTER_PERCENT: u64 = 20;

/// The class of a failure, which determines the maximum backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureClass {
    /// The server is unreachable, starting or overloaded, so a retry may succeed soon.
    Transient,
    /// The request was rejected and will fail until the configuration changes.
    Permanent,
}

impl FailureClass {
    pub(crate) fn from_writer_error(error: &AdminError) -> Self {
        // No watch event reports that a share has room again.
        let may_pass = error.is_transient() || matches!(error, AdminError::ShareExhausted { .. });
        if may_pass {
            Self::Transient
        } else {
            Self::Permanent
        }
    }

    pub(crate) fn from_api_error(error: &kube::Error) -> Self {
        let is_permanent = if let kube::Error::Api(status) = error {
            // Conflicts, rate limiting and server errors are transient.
            !matches!(status.code, 409 | 429 | 500..)
        } else {
            matches!(error, kube::Error::SerdeError(_))
        };
        if is_permanent {
            Self::Permanent
        } else {
            Self::Transient
        }
    }

    fn backoff_max(self) -> Duration {
        match self {
            Self::Transient => TRANSIENT_BACKOFF_MAX,
            Self::Permanent => BACKOFF_MAX,
        }
    }
}

/// The number of consecutive failures of each object.
#[derive(Default)]
pub(crate) struct RetryTracker(Mutex<HashMap<String, u32>>);

impl RetryTracker {
    /// Counts a failure of the object and returns the delay before its next attempt.
    pub(crate) fn record_failure(&self, object: &str, failure: FailureClass) -> Duration {
        let mut failures = self.0.lock();
        let count = failures.entry(object.to_owned()).or_default();
        *count = count.saturating_add(1);
        retry_delay(object, *count, failure)
    }

    /// Resets the backoff after a success, a deletion, or the end of an outage.
    pub(crate) fn reset(&self, object: &str) {
        self.0.lock().remove(object);
    }
}

/// Returns the delay after `count` consecutive failures, including jitter.
fn retry_delay(object: &str, count: u32, failure: FailureClass) -> Duration {
    with_jitter(object, count, backoff(count, failure))
}

/// Returns the delay after `count` consecutive failures, without jitter.
pub(crate) fn backoff(count: u32, failure: FailureClass) -> Duration {
    let doublings = count.saturating_sub(1).min(DOUBLINGS_MAX);
    BACKOFF_MIN
        .saturating_mul(1 << doublings)
        .min(failure.backoff_max())
}

/// Extends `wait` by up to 20%. The jitter is derived from `object` and `count`, so it is
/// deterministic.
pub(crate) fn with_jitter(object: &str, count: u32, wait: Duration) -> Duration {
    let mut hasher = DefaultHasher::new();
    (object, count).hash(&mut hasher);
    let percent = u32::try_from(hasher.finish() % (JITTER_PERCENT + 1)).unwrap_or_default();
    wait.saturating_add(wait.saturating_mul(percent) / 100)
}

/// Returns the key under which the failures of an object are counted.
pub(crate) fn retry_key<K: Resource<DynamicType = ()>>(object: &K) -> String {
    format!(
        "{} {}/{}",
        K::kind(&()),
        object.namespace().unwrap_or_default(),
        object.name_any()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_five_minutes() {
        let retries = RetryTracker::default();
        for count in 0..40_u32 {
            let exact = Duration::from_secs(2_u64.saturating_pow(count)).min(BACKOFF_MAX);
            let wait = retries.record_failure("a", FailureClass::Permanent);
            assert!(
                wait >= exact && wait <= exact.mul_f64(1.2),
                "failure {count}: {wait:?}"
            );
        }
    }

    #[test]
    fn transient_backoff_stays_below_15_seconds() {
        let longest = |failure| {
            let retries = RetryTracker::default();
            let of = |object: &str| {
                (0..40)
                    .map(|_| retries.record_failure(object, failure))
                    .max()
            };
            (0..100)
                .filter_map(|n| of(&format!("object-{n}")))
                .max()
                .unwrap()
        };
        let transient = longest(FailureClass::Transient);
        assert!(transient > Duration::from_secs(12) && transient < Duration::from_secs(15));
        assert!(longest(FailureClass::Permanent) >= BACKOFF_MAX);
    }

    #[test]
    fn failure_count_is_shared_between_classes() {
        let retries = RetryTracker::default();
        for _ in 0..20 {
            retries.record_failure("a", FailureClass::Transient);
        }
        assert!(retries.record_failure("a", FailureClass::Permanent) >= BACKOFF_MAX);
    }

    #[test]
    fn reset_affects_only_one_object() {
        let retries = RetryTracker::default();
        let first = ["a", "b"].map(|name| retries.record_failure(name, FailureClass::Permanent));
        let second = retries.record_failure("b", FailureClass::Permanent);
        retries.reset("a");
        assert_eq!(
            retries.record_failure("a", FailureClass::Permanent),
            first[0]
        );
        assert!(retries.record_failure("b", FailureClass::Permanent) > second);
    }

    #[test]
    fn jitter_differs_between_objects() {
        let waits: std::collections::HashSet<Duration> = (0..100)
            .map(|n| retry_delay(&format!("object-{n}"), 5, FailureClass::Transient))
            .collect();
        assert!(waits.len() > 10, "{waits:?}");
    }

    #[test]
    fn unreachable_or_busy_writer_is_transient() {
        let message = String::new();
        let [a, b, c, d] = [(); 4].map(|()| message.clone());
        for (error, failure) in [
            (
                AdminError::Unreachable {
                    address: a,
                    message,
                },
                FailureClass::Transient,
            ),
            (
                AdminError::Unavailable {
                    message: b,
                    retry_after: Duration::ZERO,
                },
                FailureClass::Transient,
            ),
            (
                AdminError::ShareExhausted { message: c.clone() },
                FailureClass::Transient,
            ),
            (
                AdminError::Conflict { message: c.clone() },
                FailureClass::Permanent,
            ),
            (AdminError::Denied { message: c }, FailureClass::Permanent),
            (
                AdminError::Invalid { message: d.clone() },
                FailureClass::Permanent,
            ),
            (AdminError::Internal { message: d }, FailureClass::Permanent),
        ] {
            assert_eq!(
                FailureClass::from_writer_error(&error),
                failure,
                "{error:?}"
            );
        }
    }

    #[test]
    fn api_errors_are_classified_by_status_code() {
        let classify = |code| {
            let status = kube::core::Status::failure("m", "r").with_code(code);
            FailureClass::from_api_error(&kube::Error::Api(Box::new(status)))
        };
        for code in [409, 429, 500, 503] {
            assert_eq!(classify(code), FailureClass::Transient, "{code}");
        }
        for code in [400, 403, 404, 408, 410, 422, 428, 430, 499] {
            assert_eq!(classify(code), FailureClass::Permanent, "{code}");
        }
        let no_response = kube::Error::Service("connection refused".into());
        assert_eq!(
            FailureClass::from_api_error(&no_response),
            FailureClass::Transient
        );
    }
}
