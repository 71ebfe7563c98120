//! [`RetryDelays`]: how long a stream waits before it retries a push.

use std::time::Duration;

use pyramid_runtime::{Backoff, Entropy};

/// The initial backoff after a failed push.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The maximum delay that an application may request, so that a unit mistake cannot stall a stream
/// for days.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// The number of consecutive position corrections that are followed without a delay. A restored
/// database causes one, and a shared database causes a few.
const IMMEDIATE_RESUMES_MAX: u32 = 3;

/// The retry delays of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RetryDelays {
    failures: Backoff,
    resumes: u32,
}

impl RetryDelays {
    pub(crate) const fn new() -> Self {
        Self {
            failures: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
            resumes: 0,
        }
    }

    /// Returns the delay after a failure.
    pub(crate) fn after_failure(&mut self, entropy: &dyn Entropy) -> Duration {
        self.failures.next_jittered(entropy)
    }

    /// Returns the delay after `NotReady`: the application's suggestion (capped), or the backoff.
    pub(crate) fn after_not_ready(
        &mut self,
        advised: Option<Duration>,
        entropy: &dyn Entropy,
    ) -> Duration {
        let own = self.failures.next_jittered(entropy);
        advised.map_or(own, |advised| advised.min(RETRY_AFTER_MAX))
    }

    /// Returns the delay after a position correction. The first few corrections have none.
    pub(crate) fn after_resume(&mut self, entropy: &dyn Entropy) -> Duration {
        self.resumes = self.resumes.saturating_add(1);
        if self.resumes <= IMMEDIATE_RESUMES_MAX {
            Duration::ZERO
        } else {
            self.failures.next_jittered(entropy)
        }
    }

    /// Returns the number of consecutive failures.
    pub(crate) fn failures(&self) -> u32 {
        self.failures.failures()
    }

    /// Resets the delays after accepted records or a successful position check.
    pub(crate) fn reset(&mut self) {
        *self = Self::new();
    }
}

#[cfg(test)]
mod tests {
    use pyramid_runtime::SeededEntropy;

    use super::*;

    #[test]
    fn backoff_grows_up_to_a_limit() {
        let entropy = SeededEntropy::new(3);
        let mut delays = RetryDelays::new();
        let first = delays.after_failure(&entropy);
        assert!(
            BACKOFF_MIN / 2 <= first && first <= BACKOFF_MIN,
            "{first:?}"
        );
        for _ in 0..20 {
            delays.after_failure(&entropy);
        }
        let long = delays.after_failure(&entropy);
        assert!(BACKOFF_MAX / 2 <= long && long <= BACKOFF_MAX, "{long:?}");
        delays.reset();
        assert_eq!(delays, RetryDelays::new());
    }

    #[test]
    fn requested_delay_is_capped() {
        let entropy = SeededEntropy::new(3);
        let mut delays = RetryDelays::new();
        for (advised, waited) in [
            (Duration::from_millis(1), Duration::from_millis(1)),
            (RETRY_AFTER_MAX, RETRY_AFTER_MAX),
            (RETRY_AFTER_MAX + Duration::from_millis(1), RETRY_AFTER_MAX),
        ] {
            assert_eq!(delays.after_not_ready(Some(advised), &entropy), waited);
        }
        assert!(delays.after_not_ready(None, &entropy) > Duration::ZERO);
    }

    #[test]
    fn only_the_first_corrections_have_no_delay() {
        let entropy = SeededEntropy::new(3);
        let mut delays = RetryDelays::new();
        for _ in 0..IMMEDIATE_RESUMES_MAX {
            assert_eq!(delays.after_resume(&entropy), Duration::ZERO);
        }
        assert!(delays.after_resume(&entropy) > Duration::ZERO);
    }
}
