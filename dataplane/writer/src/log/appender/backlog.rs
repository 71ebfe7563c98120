//! [`Backlog`] holds the work that waits for the log, and decides what comes next.
//!
//! Entries with appends take turns with commands, so that an overload cannot delay the commands
//! that free the log. While the log fills faster than it is shipped, appends are throttled: they
//! wait here, in fair order, instead of being refused.

use std::time::Duration;

use pyramid_wal::WalUsage;
use tokio::time::Instant;

use super::AppenderRequest;
use super::fair_queue::FairQueue;

/// Throttled appends get the rate that would use up the free space in this many seconds, so they
/// slow down as it shrinks. The space must last long, because the log is not freed chunk by chunk:
/// a purge waits until the whole backlog of a snapshot is shipped.
const FREE_SPACE_SECONDS: u64 = 20;

/// The lowest throttled rate, in bytes per second. Without a purge, the log fills at this rate and
/// then refuses appends.
const THROTTLED_RATE_MIN: u64 = 4 << 20;

/// How much unused time throttled appends may make up for, because timers are coarse.
const BURST: Duration = Duration::from_millis(10);

/// The kinds of work that the log can take now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Capacity {
    pub(super) appends: bool,
    pub(super) commands: bool,
}

impl Capacity {
    pub(super) const ALL: Self = Self { appends: true, commands: true };
    pub(super) const NONE: Self = Self { appends: false, commands: false };
}

pub(super) struct Backlog {
    appends: FairQueue<AppenderRequest>,
    /// The append that did not fit in the previous entry. It precedes all other appends.
    next_append: Option<AppenderRequest>,
    next_command: Option<AppenderRequest>,
    is_turn_of_commands: bool,
    throttle: Throttle,
}

impl Backlog {
    pub(super) fn new() -> Self {
        Self {
            appends: FairQueue::new(),
            next_append: None,
            next_command: None,
            is_turn_of_commands: true,
            throttle: Throttle { ready_at: None },
        }
    }

    pub(super) fn has_appends(&self) -> bool {
        !self.appends.is_empty() || self.next_append.is_some()
    }

    /// Returns whether a command may be pushed. The backlog holds only the next one.
    pub(super) fn needs_command(&self) -> bool {
        self.next_command.is_none()
    }

    pub(super) fn push(&mut self, work: AppenderRequest) {
        match &work {
            AppenderRequest::Append(append, reply) => {
                let (tenant, bytes) = (reply.permit.tenant.clone(), reply.permit.bytes);
                self.appends.push(tenant, append.stream_id, bytes, work);
            }
            AppenderRequest::Command(..) => self.next_command = Some(work),
        }
    }

    /// Takes back the append that [`Self::pop`] has just returned, because the entry is full.
    pub(super) fn put_back(&mut self, append: AppenderRequest) {
        self.next_append = Some(append);
    }

    /// Returns the next work for which there is capacity.
    pub(super) fn pop(&mut self, capacity: Capacity, usage: WalUsage) -> Option<AppenderRequest> {
        let now = Instant::now();
        let is_append_ready = capacity.appends
            && (self.next_append.is_some()
                || (!self.appends.is_empty() && self.throttle.allows(usage, now)));
        let prefers_command = self.is_turn_of_commands || !is_append_ready;
        if capacity.commands && prefers_command && self.next_command.is_some() {
            self.is_turn_of_commands = false;
            return self.next_command.take();
        }
        if !is_append_ready {
            return None;
        }
        self.is_turn_of_commands = true;
        if self.next_append.is_some() {
            return self.next_append.take();
        }
        let work = self.appends.pop()?;
        if let AppenderRequest::Append(_, reply) = &work {
            self.throttle.charge(reply.permit.bytes, usage, now);
        }
        Some(work)
    }

    /// Returns any work, whether or not it is its turn.
    pub(super) fn pop_any(&mut self) -> Option<AppenderRequest> {
        self.next_command.take().or_else(|| self.next_append.take()).or_else(|| self.appends.pop())
    }

    /// Returns when to call [`Self::pop`] again, if throttled appends are waiting.
    pub(super) fn ready_at(&self) -> Option<Instant> {
        self.throttle.ready_at.filter(|_| !self.appends.is_empty())
    }
}

/// Paces appends at a rate that depends on the usage of the log.
struct Throttle {
    /// The earliest time of the next append, or `None` while appends are not throttled.
    ready_at: Option<Instant>,
}

impl Throttle {
    fn allows(&self, usage: WalUsage, now: Instant) -> bool {
        rate(usage).is_none() || self.ready_at.is_none_or(|ready_at| ready_at <= now)
    }

    fn charge(&mut self, bytes: usize, usage: WalUsage, now: Instant) {
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let start = self.ready_at.map_or(earliest, |ready_at| ready_at.max(earliest));
        let cost = |rate| Duration::from_nanos(bytes as u64 * 1_000_000_000 / rate);
        self.ready_at = rate(usage).map(|rate| start + cost(rate));
    }
}

/// Returns the limit in bytes per second, if there is one. A full log has none, because its appends
/// should get their refusal at once.
fn rate(usage: WalUsage) -> Option<u64> {
    let is_throttled = usage.is_under_pressure() && !usage.refuses_appends();
    is_throttled.then(|| (usage.free_bytes() / FREE_SPACE_SECONDS).max(THROTTLED_RATE_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the usage of a log of 10,000 MiB.
    fn usage(permille: u64) -> WalUsage {
        WalUsage {
            used_bytes: (permille * 10) << 20,
            max_bytes: 10_000 << 20,
            is_disk_full: false,
            is_lowered: false,
        }
    }

    #[test]
    fn rate_falls_between_pressure_and_refusal() {
        let rates = [700, 702, 800, 900, 901].map(|permille| rate(usage(permille)));
        assert_eq!(rates, [None, Some(99 << 20), Some(50 << 20), Some(THROTTLED_RATE_MIN), None]);
    }

    #[test]
    fn throttled_append_delays_the_next_one_only_while_the_log_is_filling() {
        let (mut throttle, start) = (Throttle { ready_at: None }, Instant::now() + BURST);
        throttle.charge(1 << 20, usage(900), start);
        let allows = |used, ms| throttle.allows(usage(used), start + Duration::from_millis(ms));
        assert_eq!([allows(900, 239), allows(900, 240)], [false, true]);
        assert_eq!([allows(700, 0), allows(901, 0)], [true, true]);
    }
}
