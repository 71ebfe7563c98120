//! [`StorePacer`]: bounds the rate at which a pusher stores the positions of one subscription.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The minimum time between two stores of one shard.
const SHARD_STORE_GAP: Duration = Duration::from_millis(20);
/// The minimum time between any two stores.
const STORE_GAP: Duration = Duration::from_millis(2);

/// Gives out turns in the order of the requests, so idle shards cost nothing. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct StorePacer {
    last_turn: Arc<Mutex<Option<Instant>>>,
}

impl StorePacer {
    /// Waits for the turn of a shard whose last store has started at `previous`.
    pub(super) async fn wait(&self, previous: Option<Instant>) {
        // A turn that was taken before this wait would delay the other shards.
        if let Some(previous) = previous {
            wait_until(previous + SHARD_STORE_GAP).await;
        }
        wait_until(self.take_turn(Instant::now())).await;
    }

    fn take_turn(&self, now: Instant) -> Instant {
        let mut last = self.last_turn.lock();
        let turn = last.map_or(now, |last| now.max(last + STORE_GAP));
        *last.insert(turn)
    }
}

/// A timer that is already due could still wait for the next millisecond.
async fn wait_until(at: Instant) {
    if at > Instant::now() {
        sleep_until(at).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stores_are_paced_per_shard_and_together() {
        let pacer = StorePacer::default();
        let start = Instant::now();
        let shards = [Some(start), None, None, None].map(|previous| {
            let pacer = pacer.clone();
            async move {
                pacer.wait(previous).await;
                start.elapsed().as_millis()
            }
        });
        assert_eq!(join_all(shards).await, [20, 0, 2, 4]);
    }
}
