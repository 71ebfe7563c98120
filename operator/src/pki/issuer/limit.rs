//! The rate limits of the issuer.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The number of requests that a token holder may send in a burst.
const HOLDER_BURST: u32 = 5;
/// The interval at which a holder gets one more request.
const HOLDER_INTERVAL: Duration = Duration::from_secs(1);
/// The number of failed requests that an address may send in a burst. It exceeds the requests in
/// flight, so that any number of valid clients can share an address.
pub(super) const FAILURE_BURST: u32 = 100;
/// The interval at which an address may fail once more.
pub(super) const FAILURE_INTERVAL: Duration = Duration::from_millis(200);
/// The number of keys that are tracked. New ones are refused until others become idle.
const KEYS_MAX: usize = 1 << 16;

/// A token bucket for each key.
#[derive(Debug)]
pub(super) struct RateLimiter<K> {
    burst: u32,
    interval: Duration,
    /// When each key's full burst is available again. A key without an entry has its full burst.
    refilled_at: Mutex<HashMap<K, Instant>>,
}

impl<K: Eq + Hash> RateLimiter<K> {
    pub(super) fn for_holders() -> Self {
        Self {
            burst: HOLDER_BURST,
            interval: HOLDER_INTERVAL,
            refilled_at: Mutex::default(),
        }
    }

    pub(super) fn for_failures() -> Self {
        Self {
            burst: FAILURE_BURST,
            interval: FAILURE_INTERVAL,
            refilled_at: Mutex::default(),
        }
    }

    /// Consumes one request, or returns how long the client has to wait.
    pub(super) fn take(&self, key: K) -> Result<(), Duration> {
        let now = Instant::now();
        let mut refilled_at = self.refilled_at.lock();
        if refilled_at.len() >= KEYS_MAX && !refilled_at.contains_key(&key) {
            refilled_at.retain(|_, at| *at > now);
            if refilled_at.len() >= KEYS_MAX {
                return Err(self.interval);
            }
        }
        let at = refilled_at.get(&key).copied().unwrap_or(now).max(now);
        let wait = (at - now).saturating_sub(self.interval * (self.burst - 1));
        if !wait.is_zero() {
            return Err(wait);
        }
        refilled_at.insert(key, at + self.interval);
        Ok(())
    }

    /// Gives back a request that was taken.
    pub(super) fn refund(&self, key: &K) {
        let mut refilled_at = self.refilled_at.lock();
        let Some(at) = refilled_at.get_mut(key) else {
            return;
        };
        if *at > Instant::now() + self.interval {
            *at -= self.interval;
        } else {
            refilled_at.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rate_limit_allows_burst_of_five_then_one_per_second() {
        let limit = RateLimiter::for_holders();
        for _ in 0..5 {
            assert_eq!(limit.take("a"), Ok(()));
        }
        assert_eq!(limit.take("a"), Err(HOLDER_INTERVAL));
        assert_eq!(limit.take("b"), Ok(()));
        advance(HOLDER_INTERVAL - Duration::from_millis(1)).await;
        assert_eq!(limit.take("a"), Err(Duration::from_millis(1)));
        advance(Duration::from_millis(1)).await;
        assert_eq!(limit.take("a"), Ok(()));
        assert_eq!(limit.take("a"), Err(HOLDER_INTERVAL));
        advance(5 * HOLDER_INTERVAL).await;
        for _ in 0..5 {
            assert_eq!(limit.take("a"), Ok(()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_holders_are_evicted_from_rate_limiter() {
        let limit = RateLimiter::for_holders();
        for number in 0..KEYS_MAX {
            assert_eq!(limit.take(number), Ok(()));
        }
        assert_eq!(limit.take(KEYS_MAX), Err(HOLDER_INTERVAL));
        assert_eq!(limit.take(0), Ok(()));
        advance(HOLDER_INTERVAL).await;
        assert_eq!(limit.take(KEYS_MAX), Ok(()));
        assert_eq!(limit.refilled_at.lock().len(), 2);
    }
}
