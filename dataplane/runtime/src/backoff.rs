//! Exponential backoff. The caller supplies the random source, so simulations are repeatable.

use std::time::Duration;

use crate::environment::Entropy;

/// Delays that double after each failure, up to a maximum.
///
/// ```
/// use std::time::Duration;
///
/// let mut backoff = pyramid_runtime::Backoff::new(Duration::from_secs(1), Duration::from_secs(3));
/// let delays = [(); 3].map(|()| backoff.next_delay().as_secs());
/// assert_eq!(delays, [1, 2, 3]);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff whose delays double from `first` up to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            failures: 0,
        }
    }

    /// Counts a failure and returns the delay before the next attempt, without jitter.
    #[must_use]
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.peek();
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Counts a failure and returns a random delay between half and all of [`Backoff::peek`], so
    /// that many clients do not retry at the same moment.
    #[must_use]
    pub fn next_jittered(&mut self, entropy: &dyn Entropy) -> Duration {
        jitter(self.next_delay(), entropy.u64())
    }

    /// Returns the next delay, before jitter, without counting a failure.
    #[must_use]
    pub fn peek(&self) -> Duration {
        // `max` is reached long before 2^20 times the first delay.
        self.first
            .saturating_mul(1 << self.failures.min(20))
            .min(self.max)
    }

    /// Returns the number of failures since the last reset.
    #[must_use]
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Starts over after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns half of `wait` plus a random part of the other half.
fn jitter(wait: Duration, random: u64) -> Duration {
    let half = wait / 2;
    let half_us = u64::try_from(half.as_micros()).unwrap_or(u64::MAX);
    half + Duration::from_micros(random.checked_rem(half_us.saturating_add(1)).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SeededEntropy;

    const FIRST: Duration = Duration::from_millis(10);
    const MAX: Duration = Duration::from_millis(65);

    #[test]
    fn delays_double_up_to_the_maximum() {
        let entropy = SeededEntropy::new(1);
        let mut backoff = Backoff::new(FIRST, MAX);
        let mut longest = Vec::new();
        for _ in 0..5 {
            longest.push(backoff.peek().as_millis());
            let _unused: Duration = backoff.next_jittered(&entropy);
        }
        assert_eq!(longest, [10, 20, 40, 65, 65]);
    }

    #[test]
    fn jitter_keeps_at_least_half_of_the_delay() {
        for random in [0, 1, 4_999, 5_000, 5_001, u64::MAX] {
            let wait = jitter(FIRST, random);
            assert!(FIRST / 2 <= wait && wait <= FIRST, "{random}: {wait:?}");
        }
        assert_eq!(jitter(FIRST, 5_000), FIRST);
        assert_eq!(jitter(FIRST, 5_001), FIRST / 2);
        assert_eq!(jitter(Duration::ZERO, 7), Duration::ZERO);
    }

    #[test]
    fn reset_returns_to_the_first_delay() {
        let entropy = SeededEntropy::new(1);
        let mut backoff = Backoff::new(FIRST, MAX);
        for _ in 0..40 {
            let _unused: Duration = backoff.next_jittered(&entropy);
        }
        assert_eq!((backoff.failures(), backoff.peek()), (40, MAX));
        backoff.reset();
        assert_eq!(backoff, Backoff::new(FIRST, MAX));
    }
}
