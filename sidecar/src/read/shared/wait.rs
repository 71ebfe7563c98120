//! [`Wait`]: decides how long a read of history waits for full shards. This module performs no I/O.
//!
//! A shard that queues for a lock in the application looks like a slow one. The difference shows
//! while the read waits: the other shards finish their pushes, and then it is fast. The time of a
//! wait is therefore charged to the shard that finishes the next push, not to those in the queue.

use std::time::Duration;

use tokio::time::Instant;

/// The total time that can be charged to a shard until it is back at the end of the stream.
pub(super) const ALLOWANCE: Duration = Duration::from_secs(2);

/// The limit of one wait. Without it, all busy shards could pay for a hung one.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The wait of a read before one batch.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    started_at: Instant,
    charged_until: Instant,
}

impl Wait {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            started_at: now,
            charged_until: now,
        }
    }

    /// Charges the time since the previous push to a shard that has finished one.
    pub(super) fn charge(&mut self, allowance: &mut Duration, now: Instant) {
        let charged = now.duration_since(self.charged_until).min(*allowance);
        *allowance = allowance.saturating_sub(charged);
        self.charged_until += charged;
    }

    /// Returns the time until which the read waits for a full shard. A shard whose time has run out
    /// loses its allowance, so that no other read waits for it.
    pub(super) fn deadline(self, allowance: &mut Duration, now: Instant) -> Option<Instant> {
        let deadline = (self.charged_until + *allowance).min(self.started_at + WAIT_MAX);
        if deadline <= now {
            *allowance = Duration::ZERO;
            return None;
        }
        Some(deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(1);

    #[test]
    fn push_extends_a_wait_by_no_more_than_its_allowance() {
        let start = Instant::now();
        let mut wait = Wait::new(start);
        let mut busy = TICK * 3;
        let mut full = ALLOWANCE;
        wait.charge(&mut busy, start + TICK * 2);
        assert_eq!(busy, TICK);
        wait.charge(&mut busy, start + TICK * 9);
        assert_eq!(busy, Duration::ZERO);
        let last = start + ALLOWANCE + TICK * 2;
        assert_eq!(
            (wait.deadline(&mut full, last), full),
            (Some(last + TICK), ALLOWANCE)
        );
        assert_eq!(
            (wait.deadline(&mut full, last + TICK), full),
            (None, Duration::ZERO)
        );
        assert_eq!(Wait::new(last).deadline(&mut full, last), None);
    }

    #[test]
    fn wait_ends_although_other_shards_are_busy() {
        let start = Instant::now();
        let mut wait = Wait::new(start);
        let mut busy = WAIT_MAX;
        let mut full = ALLOWANCE;
        let last = start + WAIT_MAX - TICK;
        wait.charge(&mut busy, last);
        assert_eq!(wait.deadline(&mut full, last), Some(last + TICK));
        assert_eq!(wait.deadline(&mut full, last + TICK), None);
    }
}
