//! [`GracefulStop`]: stops pushing before the pusher exits.
//!
//! An application may still append while its pod shuts down, so pushes stop first. A graceful stop
//! starts no new pushes, waits for those in flight, and releases the leases by detaching from the
//! subscriptions. The `Local` service keeps running until the process is signalled.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_runtime::net::{self, TcpConnect};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::config::LOCAL_LISTEN;

/// The part of the pod's grace period that is reserved for shutting down after the pushes.
const SHUTDOWN_RESERVE: Duration = Duration::from_secs(5);
/// The minimum time that a graceful stop waits for an in-flight push.
const PUSH_WAIT_MIN: Duration = Duration::from_secs(1);
/// The time that an in-flight push gets when the pusher exits without a graceful stop.
const FINAL_PUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The time allowed for detaching from the subscriptions.
const DETACH_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns how long a graceful stop waits for an in-flight push, given the pod's grace period. The
/// push's own deadline may expire sooner.
pub(crate) fn push_wait_at_stop(grace: Duration) -> Duration {
    grace.saturating_sub(SHUTDOWN_RESERVE).max(PUSH_WAIT_MIN)
}

/// Coordinates the graceful stop of one pusher. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct GracefulStop {
    requested: CancellationToken,
    stop_pushes: CancellationToken,
    /// The number of subscriptions that are still running.
    active_subscriptions: Arc<watch::Sender<usize>>,
    wait: Duration,
}

impl GracefulStop {
    /// Creates the state for this many subscriptions. Cancelling `stop` also stops their pushes.
    pub(crate) fn new(stop: &CancellationToken, subscriptions: usize, wait: Duration) -> Self {
        Self {
            requested: CancellationToken::new(),
            stop_pushes: stop.child_token(),
            active_subscriptions: Arc::new(watch::Sender::new(subscriptions)),
            wait,
        }
    }

    /// Returns the token that is cancelled when no new push may start.
    pub(crate) fn stop_token(&self) -> &CancellationToken {
        &self.stop_pushes
    }

    /// Returns how long to wait for an in-flight push after stopping.
    pub(crate) fn final_push_timeout(&self) -> Duration {
        if self.requested.is_cancelled() {
            self.wait
        } else {
            FINAL_PUSH_TIMEOUT
        }
    }

    /// Records that a subscription has finished.
    pub(crate) fn subscription_finished(&self) {
        self.active_subscriptions
            .send_modify(|left| *left = left.saturating_sub(1));
    }

    /// Stops all pushes and waits until all subscriptions have finished.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the stop continues in the background.
    pub(crate) async fn stop_pushes(&self) {
        self.requested.cancel();
        self.stop_pushes.cancel();
        let mut left = self.active_subscriptions.subscribe();
        // This cannot fail, because `self` owns the sender.
        drop(left.wait_for(|left| *left == 0).await);
    }
}

/// The flags of `pyramid-pusher stop-pushes`.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Address of the pusher's Local service.
    #[arg(long, env = "PYRAMID_LOCAL_LISTEN", default_value = LOCAL_LISTEN, value_name = "ADDRESS")]
    local_listen: SocketAddr,

    /// Termination grace period of the pod, in seconds.
    #[arg(long, env = "PYRAMID_GRACE_SECONDS", default_value_t = 30)]
    grace_seconds: u32,
}

/// The reason why a graceful stop did not complete.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The call failed. The pusher may have exited already or may listen on another port.
    #[error("failed to stop the pushes of the pusher at {address}: {message}")]
    Refused {
        address: SocketAddr,
        message: String,
    },
    /// The call timed out. The stop continues in the background.
    #[error("the pusher at {address} did not stop its pushes within {waited:?}")]
    Timeout {
        address: SocketAddr,
        waited: Duration,
    },
}

/// Stops the pushes of this pod's pusher, and waits for those in flight.
///
/// # Errors
///
/// Fails if the call fails or times out.
pub fn run(args: &Args) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(async move {
        let address = args.local_listen;
        let grace = Duration::from_secs(args.grace_seconds.into());
        let refused = |message: String| Error::Refused { address, message };
        let channel = net::channel(Arc::new(TcpConnect), &address.to_string())
            .map_err(|error| refused(error.to_string()))?;
        let waited = push_wait_at_stop(grace) + DETACH_TIMEOUT;
        let mut local = LocalClient::new(channel);
        match timeout(waited, local.stop_pushes(pb::StopPushesRequest {})).await {
            Ok(Ok(_response)) => Ok(()),
            Ok(Err(status)) => Err(refused(status.message().to_owned())),
            Err(_elapsed) => Err(Error::Timeout { address, waited }),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn stop_leaves_five_seconds_of_the_grace_period() {
        for (grace, wait) in [(30, 25), (7, 2), (6, 1), (5, 1), (0, 1)] {
            assert_eq!(push_wait_at_stop(grace * SECOND), wait * SECOND, "{grace}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn graceful_stop_waits_for_subscriptions_without_exiting() {
        let stop = CancellationToken::new();
        let graceful_stop = GracefulStop::new(&stop, 2, 25 * SECOND);
        assert_eq!(graceful_stop.final_push_timeout(), FINAL_PUSH_TIMEOUT);
        let one = graceful_stop.clone();
        let start = tokio::time::Instant::now();
        let ends = async {
            one.stop_token().cancelled().await;
            for _ in 0..2 {
                tokio::time::sleep(SECOND).await;
                one.subscription_finished();
            }
        };
        tokio::join!(graceful_stop.stop_pushes(), ends);
        assert_eq!(start.elapsed(), 2 * SECOND);
        assert_eq!(graceful_stop.final_push_timeout(), 25 * SECOND);
        assert!(!stop.is_cancelled());
    }

    #[test]
    fn exit_without_graceful_stop_uses_the_short_timeout() {
        let stop = CancellationToken::new();
        let graceful_stop = GracefulStop::new(&stop, 1, 25 * SECOND);
        stop.cancel();
        assert!(graceful_stop.stop_token().is_cancelled());
        assert_eq!(graceful_stop.final_push_timeout(), FINAL_PUSH_TIMEOUT);
    }
}
