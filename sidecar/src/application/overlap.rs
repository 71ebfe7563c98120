//! Looks for a handler whose statements run on different connections of a pool.
//!
//! Such a handler works while its pool has an idle connection, because pools reuse the last one. So the
//! probes overlap, and keep their connections busy. Only a response with another push's nonce is proof.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use pyramid_protocol::pb::v1 as pb;
use pyramid_sql::ticket::Checks;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::{ApplicationClient, Error};

/// How long each probe stays inside `pyramid_begin`.
const PAUSE_MS: u32 = 20;

/// The rounds in a row that must pass without an error: at first, and once there has been one.
const CLEAN_ROUNDS: u32 = 4;
const CLEAN_ROUNDS_AFTER_ERROR: u32 = 16;

const RETRY_DELAY: Duration = Duration::from_millis(50);

impl ApplicationClient {
    /// Sends rounds of `count` copies of `probe` at once. While they fail, it keeps looking for proof,
    /// and starts rounds for up to `search_time`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MixedConnections`] at the first proof. Any other error proves nothing, because a
    /// correct handler may refuse that many pushes.
    pub fn probe_overlapping<'a>(
        &'a self,
        probe: &'a pb::PushRequest,
        count: usize,
        timeout: Duration,
        search_time: Duration,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let slots = Semaphore::new(count);
            self.probe_overlapping_within(&slots, probe, count, timeout, search_time)
                .await
        })
    }

    /// Works like [`Self::probe_overlapping`], but each probe holds one of the `slots`.
    pub(crate) async fn probe_overlapping_within(
        &self,
        slots: &Semaphore,
        probe: &pb::PushRequest,
        count: usize,
        timeout: Duration,
        search_time: Duration,
    ) -> Result<(), Error> {
        let client = self.with_checks(Checks {
            pause_ms: Some(PAUSE_MS),
            ..Checks::default()
        });
        let send = async || {
            let _turn = client.wait_for_turn(0).await;
            let _slot = slots.acquire().await;
            client.push(probe.clone(), timeout).await.err()
        };
        let ends_at = Instant::now() + search_time;
        let mut rounds_left = CLEAN_ROUNDS;
        while rounds_left > 0 {
            let errors = join_all((0..count).map(|_| send())).await;
            let errors = errors.into_iter().flatten();
            let is_late = Instant::now() >= ends_at;
            match errors.max_by_key(|it| *it == Error::MixedConnections) {
                None if is_late => break,
                None => rounds_left -= 1,
                Some(error) if is_late || error == Error::MixedConnections => return Err(error),
                Some(_) => {
                    rounds_left = CLEAN_ROUNDS_AFTER_ERROR;
                    sleep(RETRY_DELAY).await;
                }
            }
        }
        Ok(())
    }
}
