//! [`Lease`]: whether this pusher may push a stream.
//!
//! In an exclusive subscription, the Writer leases each stream to one pusher at a time and renews
//! the lease while that pusher is attached. Leases only avoid duplicate work. Safety comes from the
//! application's position check, even if two pushers briefly both assume that they hold the lease.

use std::time::Duration;

use pyramid_protocol::pb::v1::{self as pb, DeliveryMode};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// The pusher gives up the last `1 / MARGIN_DIVISOR` of a lease, because the lease starts later on
/// its clock than on the Writer's and the last push takes time too.
const MARGIN_DIVISOR: u32 = 4;

/// Whether a stream may be pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lease {
    /// The subscription is a broadcast, so every pusher pushes all streams.
    NotNeeded,
    /// The stream is leased to another pusher or is unassigned.
    Absent,
    /// This pusher holds the lease until this time, unless it is renewed.
    Until(Instant),
}

impl Lease {
    /// Derives the lease from an assignment that arrived at `received_at`.
    pub(crate) fn from_assignment(
        mode: DeliveryMode,
        assigned: &pb::AssignedStream,
        received_at: Instant,
    ) -> Self {
        match mode {
            DeliveryMode::Exclusive if !assigned.leased => Self::Absent,
            DeliveryMode::Exclusive => {
                let given = Duration::from_millis(assigned.lease_ms.into());
                Self::Until(received_at + (given - given / MARGIN_DIVISOR))
            }
            DeliveryMode::Broadcast | DeliveryMode::Unspecified => Self::NotNeeded,
        }
    }

    pub(crate) fn is_held(self) -> bool {
        match self {
            Self::NotNeeded => true,
            Self::Absent => false,
            Self::Until(end) => Instant::now() < end,
        }
    }
}

/// Waits until the lease is lost if it `was_held`, and otherwise until it is held.
pub(crate) async fn wait_for_change(lease: &mut watch::Receiver<Lease>, was_held: bool) {
    if was_held {
        wait_until_lost(lease).await;
    } else {
        wait_until_held(lease).await;
    }
}

/// Waits until the lease is lost or its sender is dropped. This function is cancel safe.
async fn wait_until_lost(lease: &mut watch::Receiver<Lease>) {
    loop {
        let now = *lease.borrow_and_update();
        let end = match now {
            Lease::Absent => return,
            Lease::Until(end) => Some(end),
            Lease::NotNeeded => None,
        };
        tokio::select! {
            biased;
            changed = lease.changed() => if changed.is_err() { return },
            () = sleep_until(end.unwrap_or_else(Instant::now)), if end.is_some() => return,
        }
    }
}

/// Waits until the lease is held or its sender is dropped. This function is cancel safe.
async fn wait_until_held(lease: &mut watch::Receiver<Lease>) {
    while !lease.borrow_and_update().is_held() {
        if lease.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn assigned_stream(leased: bool) -> pb::AssignedStream {
        pb::AssignedStream {
            leased,
            lease_ms: 4_000,
            ..pb::AssignedStream::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_exclusive_subscription_needs_a_lease() {
        let now = Instant::now();
        for (mode, leased, lease) in [
            (DeliveryMode::Broadcast, false, Lease::NotNeeded),
            (DeliveryMode::Unspecified, false, Lease::NotNeeded),
            (DeliveryMode::Exclusive, false, Lease::Absent),
            (
                DeliveryMode::Exclusive,
                true,
                Lease::Until(now + 3 * SECOND),
            ),
        ] {
            assert_eq!(
                Lease::from_assignment(mode, &assigned_stream(leased), now),
                lease
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lease_ends_a_quarter_early() {
        let lease = Lease::from_assignment(
            DeliveryMode::Exclusive,
            &assigned_stream(true),
            Instant::now(),
        );
        advance(3 * SECOND - Duration::from_millis(1)).await;
        assert!(lease.is_held());
        advance(Duration::from_millis(1)).await;
        assert!(!lease.is_held());
    }

    #[tokio::test(start_paused = true)]
    async fn lease_that_is_renewed_is_not_lost() {
        let (sender, mut lease) = watch::channel(Lease::Until(Instant::now() + 3 * SECOND));
        for _ in 0..5 {
            assert!(timeout(SECOND, wait_until_lost(&mut lease)).await.is_err());
            sender.send_replace(Lease::Until(Instant::now() + 3 * SECOND));
        }
        let start = Instant::now();
        wait_until_lost(&mut lease).await;
        assert_eq!(start.elapsed(), 3 * SECOND);
        assert!(timeout(SECOND, wait_until_held(&mut lease)).await.is_err());
        sender.send_replace(Lease::Until(Instant::now() + SECOND));
        wait_until_held(&mut lease).await;
        sender.send_replace(Lease::Absent);
        wait_until_lost(&mut lease).await;
        assert_eq!(start.elapsed(), 4 * SECOND);
    }
}
