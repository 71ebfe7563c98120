//! [`Throttle`]: many changes within a moment are one write.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Shortest time between two passes over one namespace. Each pass reads all Streams, and may write
/// the whole ConfigMap.
const PERIOD: Duration = Duration::from_secs(1);

/// When each namespace had its last pass.
#[derive(Debug, Default)]
pub(super) struct Throttle(Mutex<HashMap<String, Instant>>);

impl Throttle {
    /// Counts a pass over the namespace.
    pub(super) fn record(&self, namespace: &str) {
        let mut passes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        passes.retain(|_, at| at.elapsed() < PERIOD);
        passes.insert(namespace.to_owned(), Instant::now());
    }

    /// How long the next pass has to wait.
    pub(super) fn wait(&self, namespace: &str) -> Option<Duration> {
        let passes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let wait = PERIOD.saturating_sub(passes.get(namespace)?.elapsed());
        (!wait.is_zero()).then_some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_next_pass_over_a_namespace_waits_for_the_rest_of_a_second() {
        let throttle = Throttle::default();
        assert_eq!(throttle.wait("shop"), None);
        throttle.record("shop");
        tokio::time::advance(Duration::from_millis(300)).await;
        assert_eq!(throttle.wait("shop"), Some(Duration::from_millis(700)));
        assert_eq!(throttle.wait("bank"), None);
        tokio::time::advance(Duration::from_millis(700)).await;
        assert_eq!(throttle.wait("shop"), None);
    }
}
