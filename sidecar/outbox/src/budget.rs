//! [`TimeBudget`]: limits the time that one pusher's calls take in the database. This module performs
//! no I/O.
//!
//! Each call adds its [`Cost`] to a debt, minus an allowance for the batches, rows and bytes that the
//! call has handled. The debt shrinks by a fixed share of the passing time, and the pusher waits
//! while the debt is too high.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::duty::Role;

/// A sending pusher may use 1/20 of a database core.
const SENDER_DIVISOR: u32 = 20;
/// A standby may use 1/500 of a core, so 25 standbys cost as much as the sender.
const STANDBY_DIVISOR: u32 = 500;
/// The highest debt that causes no wait. It covers the first calls of a connection, which compile
/// their plans.
const DEBT_MAX: Duration = Duration::from_millis(100);

/// The time that a call may take for its useful work without adding to the debt. A batch gets its
/// allowance twice: for forming it, and for its records. Its rows get a third when they expire.
const BATCH_ALLOWANCE: Duration = Duration::from_millis(1);
const ROW_ALLOWANCE: Duration = Duration::from_micros(50);
const KIB_ALLOWANCE: Duration = Duration::from_micros(10);

/// A call counts as at most this many times the peak of earlier calls of its kind. A single stall
/// of the database then causes no long wait, but a recurring cost counts in full after a few calls.
const GROWTH_FACTOR_MAX: u32 = 4;
/// The time after which a peak is halved, unless a call has reached it again.
const PEAK_LIFETIME: Duration = Duration::from_secs(60);
const USUAL_CALL_TIME: Duration = Duration::from_millis(2);

/// The most CPU time that a call can plausibly need, and what each page that it uses can add.
const CALL_COST_MAX: Duration = Duration::from_millis(2);
const PAGE_COST_MAX: Duration = Duration::from_micros(10);

/// The load that a call has put on the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cost(Duration);

impl Cost {
    /// Returns the cost of a call that has taken `time` in the database. Waiting for a lock or a disk
    /// takes time but no pages, while a scan over deleted rows takes both. So the pages limit the
    /// cost, unless they are unknown.
    pub(crate) fn new(time: Duration, pages: Option<u32>) -> Self {
        let limit = pages.map(|it| CALL_COST_MAX + PAGE_COST_MAX * it);
        Self(limit.map_or(time, |it| it.min(time)))
    }
}

/// The useful work of a call.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Work {
    pub(crate) batches: usize,
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
}

impl std::ops::Add for Work {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            batches: self.batches + other.batches,
            rows: self.rows + other.rows,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl Work {
    fn allowance(self) -> Duration {
        let times = |unit: Duration, count: usize| {
            unit.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
        };
        times(BATCH_ALLOWANCE, self.batches)
            + times(ROW_ALLOWANCE, self.rows)
            + times(KIB_ALLOWANCE, self.bytes >> 10)
    }
}

#[derive(Debug)]
pub(crate) struct TimeBudget {
    role: Role,
    debt: Duration,
    updated_at: Instant,
    /// The highest counted time of each kind of call, and when that peak was set.
    peaks: BTreeMap<&'static str, (Duration, Instant)>,
}

impl TimeBudget {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            role: Role::Sender,
            debt: Duration::ZERO,
            updated_at: now,
            peaks: BTreeMap::new(),
        }
    }

    /// Sets the pusher's role. A pusher is a sender if the database names it for any stream.
    pub(crate) fn set_role(&mut self, role: Role, now: Instant) {
        self.repay(now);
        self.role = role;
    }

    /// Counts a call.
    pub(crate) fn charge(&mut self, kind: &'static str, cost: Cost, work: Work, now: Instant) {
        self.repay(now);
        let (peak, set_at) = self.peaks.entry(kind).or_insert((USUAL_CALL_TIME, now));
        let excess = cost.0.saturating_sub(work.allowance());
        let counted = excess.min(*peak * GROWTH_FACTOR_MAX);
        if counted >= *peak || now - *set_at >= PEAK_LIFETIME {
            *peak = counted.max(*peak / 2).max(USUAL_CALL_TIME);
            *set_at = now;
        }
        self.debt += counted;
    }

    /// Returns how long the next poll or round must wait.
    pub(crate) fn delay(&mut self, now: Instant) -> Duration {
        self.repay(now);
        self.debt.saturating_sub(DEBT_MAX) * self.divisor()
    }

    /// Returns how long a call must wait that is to leave room for the polls and the rounds.
    pub(crate) fn spare_delay(&mut self, now: Instant) -> Duration {
        self.repay(now);
        self.debt.saturating_sub(DEBT_MAX / 2) * self.divisor()
    }

    fn repay(&mut self, now: Instant) {
        let repaid = now.saturating_duration_since(self.updated_at) / self.divisor();
        self.debt = self.debt.saturating_sub(repaid);
        self.updated_at = now;
    }

    fn divisor(&self) -> u32 {
        match self.role {
            Role::Sender => SENDER_DIVISOR,
            Role::Standby => STANDBY_DIVISOR,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Calls as often as the budget allows. Returns the share of the time that the calls take.
    fn share(role: Role, time: Duration, work: Work) -> f64 {
        let start = Instant::now();
        let mut now = start;
        let mut budget = TimeBudget::new(now);
        budget.set_role(role, now);
        for _ in 0..10_000 {
            now += budget.delay(now) + time;
            budget.charge("call", Cost::new(time, None), work, now);
        }
        (time * 10_000).div_duration_f64(now - start)
    }

    #[test]
    fn calls_of_any_cost_stay_within_the_share() {
        for time in [MS, 40 * MS, 3000 * MS] {
            for (role, expected) in [(Role::Sender, 0.05), (Role::Standby, 0.002)] {
                let actual = share(role, time, Work::default());
                assert!((actual / expected - 1.0).abs() < 0.02, "{time:?}: {actual}");
            }
        }
    }

    #[test]
    fn backlog_waits_only_for_time_beyond_its_allowance() {
        let work = Work {
            batches: 1,
            rows: 1000,
            bytes: 500 << 10,
        };
        assert!(share(Role::Sender, 56 * MS, work) > 0.999);
        assert!(share(Role::Sender, 112 * MS, work) < 0.11);
    }

    #[test]
    fn cheap_calls_do_not_hide_an_expensive_one() {
        let now = Instant::now();
        let mut budget = TimeBudget::new(now);
        for time in [[100 * MS].as_slice(), &[Duration::ZERO; 20]]
            .concat()
            .repeat(12)
        {
            budget.charge("call", Cost::new(time, None), Work::default(), now);
        }
        // The first two count as 8 and 32 ms.
        assert_eq!(budget.delay(now), (1040 * MS - DEBT_MAX) * SENDER_DIVISOR);
    }

    #[test]
    fn waiting_is_free_but_scanning_is_not() {
        assert_eq!(Cost::new(350 * MS, Some(100)), Cost(3 * MS));
        assert_eq!(Cost::new(350 * MS, Some(100_000)), Cost(350 * MS));
        assert_eq!(Cost::new(350 * MS, None), Cost(350 * MS));
    }

    #[test]
    fn one_stall_causes_no_wait() {
        let now = Instant::now();
        let mut budget = TimeBudget::new(now);
        for time in [MS, 9000 * MS, MS] {
            budget.charge("call", Cost::new(time, None), Work::default(), now);
        }
        assert_eq!(budget.delay(now), Duration::ZERO);
    }
}
