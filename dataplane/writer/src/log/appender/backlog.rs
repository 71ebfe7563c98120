//! [`Backlog`] holds the work that waits for the log, and decides what comes next.
//!
//! Entries with appends take turns with commands, so that an overload cannot delay the commands
//! that free the log. While the log fills faster than it is shipped, appends are throttled: they
//! wait here, in fair order, instead of being refused. So do those of a tenant above its rate. In
//! both cases, the appends of other tenants pass them. A conditional append also waits here while
//! one of its keys is in flight, and all other appends pass it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pyramid_state::entry::Append;
use pyramid_state::{Ledger, Tenant};
use pyramid_wal::WalUsage;
use tokio::time::Instant;

use super::fair_queue::FairQueue;
use super::gate::{Capacity, PADDING_BYTES, UNFLUSHED_APPENDS_MAX};
use super::{AppendReply, AppenderRequest};
use crate::log::admission::{Permit, duration_at};
use crate::pool::amount;

/// Throttled appends get the rate that would use up the free space in this many seconds, so they
/// slow down as it shrinks. The space must last long, because the log is not freed chunk by chunk:
/// a purge waits until the whole backlog of a snapshot is shipped.
const FREE_SPACE_SECONDS: u64 = 20;

/// The lowest throttled rate, in bytes per second. Without a purge, the log fills at this rate and
/// then refuses appends.
const THROTTLED_RATE_MIN: u64 = 4 << 20;

/// How much unused time throttled appends may make up for, because timers are coarse.
const BURST: Duration = Duration::from_millis(10);

/// A throttled tenant counts as active for this long after it could have sent its next append.
const THROTTLE_IDLE: Duration = Duration::from_secs(1);

/// The log counts as shared for this long after appends of two tenants have followed each other.
const SHARED_DURATION: Duration = Duration::from_secs(60);

/// The appends that may use [`Capacity::small_appends`].
#[derive(Clone, Copy)]
pub(super) struct SmallAppends<'a> {
    /// The space that is left in the entry.
    pub(super) bytes_max: usize,
    /// The number of unflushed entries in which each tenant has appends.
    pub(super) unflushed: &'a Ledger,
}

type WaitingAppend = (Append, AppendReply);

pub(super) struct Backlog {
    /// The appends that wait for their tenant's rate, by due time and arrival.
    delayed: BTreeMap<(Instant, u64), WaitingAppend>,
    arrivals: u64,
    appends: FairQueue<WaitingAppend>,
    /// The conditional appends, by the number of the append in flight that blocks them, and arrival.
    blocked: BTreeMap<(u64, u64), WaitingAppend>,
    /// The appends that did not fit in an entry, or were blocked. They have had their turn, so each
    /// precedes all others of its tenant.
    next_appends: VecDeque<WaitingAppend>,
    next_command: Option<AppenderRequest>,
    is_turn_of_commands: bool,
    throttle: Throttle,
    last_tenant: Option<Tenant>,
    shared_until: Option<Instant>,
}

impl Backlog {
    pub(super) fn new() -> Self {
        Self {
            delayed: BTreeMap::new(),
            arrivals: 0,
            appends: FairQueue::new(),
            blocked: BTreeMap::new(),
            next_appends: VecDeque::new(),
            next_command: None,
            is_turn_of_commands: true,
            throttle: Throttle::default(),
            last_tenant: None,
            shared_until: None,
        }
    }

    pub(super) fn has_appends(&self) -> bool {
        self.appends.tenants().next().is_some()
            || !self.next_appends.is_empty()
            || !self.delayed.is_empty()
    }

    /// Returns whether several tenants have appended recently.
    pub(super) fn is_shared(&self) -> bool {
        self.shared_until
            .is_some_and(|until| Instant::now() < until)
    }

    /// Returns whether a command may be pushed. The backlog holds only the next one.
    pub(super) fn needs_command(&self) -> bool {
        self.next_command.is_none()
    }

    pub(super) fn push(&mut self, work: AppenderRequest) {
        match work {
            AppenderRequest::Append(append, reply) => {
                let tenant = &reply.permit.tenant;
                if self
                    .last_tenant
                    .replace(tenant.clone())
                    .is_some_and(|last| last != *tenant)
                {
                    self.shared_until = Some(Instant::now() + SHARED_DURATION);
                }
                // Even an append that is due goes through `delayed`, behind the earlier ones.
                if let Some(not_before) = reply.permit.not_before {
                    self.arrivals += 1;
                    self.delayed
                        .insert((not_before, self.arrivals), (append, reply));
                } else {
                    self.enqueue((append, reply));
                }
            }
            command @ AppenderRequest::Command(..) => self.next_command = Some(command),
        }
    }

    fn enqueue(&mut self, (append, reply): WaitingAppend) {
        let tenant = reply.permit.tenant.clone();
        let bytes = reply.permit.bytes;
        self.appends
            .push(tenant, append.stream_id, bytes, (append, reply));
    }

    /// Takes back the append that [`Self::pop`] has just returned, because the entry is full.
    pub(super) fn put_back(&mut self, append: Append, reply: AppendReply) {
        self.next_appends.push_back((append, reply));
    }

    /// Takes back the append that [`Self::pop`] has just returned, until the append in flight with
    /// this number is complete.
    pub(super) fn block(&mut self, number: u64, append: Append, reply: AppendReply) {
        self.arrivals += 1;
        self.blocked
            .insert((number, self.arrivals), (append, reply));
    }

    /// Releases the appends that were blocked by those up to the number `completed`.
    pub(super) fn unblock(&mut self, completed: u64) {
        while let Some(entry) = self
            .blocked
            .first_entry()
            .filter(|it| it.key().0 <= completed)
        {
            self.next_appends.push_back(entry.remove());
        }
    }

    /// Returns the next work for which there is capacity.
    pub(super) fn pop(
        &mut self,
        capacity: Capacity,
        small: SmallAppends<'_>,
        usage: WalUsage,
    ) -> Option<AppenderRequest> {
        let has_command = capacity.commands && self.next_command.is_some();
        if !(has_command && self.is_turn_of_commands)
            && let Some((append, reply)) = self.pop_append(capacity, small, usage)
        {
            self.is_turn_of_commands = true;
            return Some(AppenderRequest::Append(append, reply));
        }
        self.is_turn_of_commands &= !has_command;
        self.next_command.take_if(|_| has_command)
    }

    fn pop_append(
        &mut self,
        capacity: Capacity,
        small: SmallAppends<'_>,
        usage: WalUsage,
    ) -> Option<WaitingAppend> {
        let now = Instant::now();
        while let Some(due) = self.delayed.first_entry().filter(|it| it.key().0 <= now) {
            let due = due.remove();
            self.enqueue(due);
        }
        if !is_throttled(usage) {
            self.throttle = Throttle::default();
        }
        if capacity.appends && !self.next_appends.is_empty() {
            return self.next_appends.pop_front();
        }
        let Self {
            appends,
            next_appends,
            throttle,
            ..
        } = self;
        appends.pop(|tenant, bytes| {
            let may_pass = || {
                capacity.small_appends
                    && bytes <= small.bytes_max
                    && small.unflushed.get(tenant) < UNFLUSHED_APPENDS_MAX
                    && next_appends
                        .iter()
                        .all(|(_, reply)| reply.permit.tenant != *tenant)
            };
            (capacity.appends || may_pass()) && throttle.ready_at(tenant).is_none_or(|at| at <= now)
        })
    }

    /// Charges an append that enters the log to its tenant. Returns `false` if it must be refused,
    /// because the tenant has used up its share of the log. The first append of an entry pays for the
    /// padding, which is most of the cost of small appends that arrive one by one.
    pub(super) fn charge(&mut self, permit: &Permit, is_first: bool, usage: WalUsage) -> bool {
        if !is_throttled(usage) {
            return true;
        }
        let padding_bytes = if is_first { amount(PADDING_BYTES) } else { 0 };
        let Ok(free_bytes) = permit.charge_wal(padding_bytes, usage) else {
            return false;
        };
        self.throttle.charge(
            &permit.tenant,
            permit.wal_bytes,
            rate(free_bytes),
            Instant::now(),
        );
        true
    }

    /// Returns any work, whether or not it is its turn.
    pub(super) fn pop_any(&mut self) -> Option<AppenderRequest> {
        self.unblock(u64::MAX);
        self.next_command.take().or_else(|| {
            let append = self
                .next_appends
                .pop_front()
                .or_else(|| self.appends.pop(|_, _| true));
            let (append, reply) = append.or_else(|| Some(self.delayed.pop_first()?.1))?;
            Some(AppenderRequest::Append(append, reply))
        })
    }

    /// Returns when to call [`Self::pop`] again, if appends wait for the throttle or for a rate.
    pub(super) fn ready_at(&self) -> Option<Instant> {
        let throttled = self
            .appends
            .tenants()
            .filter_map(|tenant| self.throttle.ready_at(tenant));
        throttled
            .chain(self.delayed.keys().next().map(|(due, _)| *due))
            .min()
    }
}

/// Paces appends while the log is filling. Each active tenant can count on an equal part of the rate,
/// and may also use what the others leave.
#[derive(Default)]
struct Throttle {
    /// The earliest time of the next append at the whole rate.
    shared: Option<Instant>,
    /// The earliest time of each active tenant's next append at its part of the rate.
    tenants: BTreeMap<Tenant, Instant>,
}

impl Throttle {
    /// Returns the earliest time of a tenant's next append, or `None` if it has none.
    fn ready_at(&self, tenant: &Tenant) -> Option<Instant> {
        Some(self.shared?.min(*self.tenants.get(tenant)?))
    }

    fn charge(&mut self, tenant: &Tenant, bytes: usize, rate: u64, now: Instant) {
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let start = self.shared.map_or(earliest, |shared| shared.max(earliest));
        self.shared = Some(start + duration_at(rate, bytes));
        self.tenants.retain(|_, own| *own + THROTTLE_IDLE > now);
        let own = *self.tenants.entry(tenant.clone()).or_insert(earliest);
        if own <= now {
            let part = (rate / self.tenants.len() as u64).max(1);
            self.tenants
                .insert(tenant.clone(), own.max(earliest) + duration_at(part, bytes));
        }
    }
}

/// A full log is not throttled, because its appends should get their refusal at once.
fn is_throttled(usage: WalUsage) -> bool {
    usage.is_under_pressure() && !usage.refuses_appends()
}

/// Returns the rate in bytes per second for a tenant that is refused after another `free_bytes`.
fn rate(free_bytes: u64) -> u64 {
    (free_bytes / FREE_SPACE_SECONDS).max(THROTTLED_RATE_MIN)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use super::*;
    use crate::log::admission::Admission;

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
        let usages = [700, 702, 800, 900, 901].map(usage);
        let rates = usages.map(|usage| is_throttled(usage).then(|| rate(usage.free_bytes())));
        assert_eq!(
            rates,
            [
                None,
                Some(99 << 20),
                Some(50 << 20),
                Some(THROTTLED_RATE_MIN),
                None
            ]
        );
    }

    #[test]
    fn tenant_with_an_entry_per_append_pays_for_the_padding() {
        let admission = Admission::new(1 << 20, Arc::default());
        let mut backlog = Backlog::new();
        let usage = |permille: u64| WalUsage {
            max_bytes: 100_000,
            used_bytes: permille * 100,
            ..usage(0)
        };
        for (tenant, bytes, is_first) in [("single", 1, true), ("batched", 1_000, false)] {
            let permit = admission
                .admit(&Tenant::named(tenant), bytes, usage(701))
                .unwrap();
            assert!(backlog.charge(&permit, is_first, usage(701)));
        }
        assert_eq!(
            admission.refused_by_wal(usage(880)),
            BTreeSet::from([Tenant::named("single")])
        );
    }

    #[test]
    fn throttled_append_delays_only_its_own_tenant() {
        let mut throttle = Throttle::default();
        let start = Instant::now() + BURST;
        let [loud, quiet] = ["loud", "quiet"].map(Tenant::named);
        throttle.charge(&loud, 1 << 20, THROTTLED_RATE_MIN, start);
        assert_eq!(
            throttle.ready_at(&loud),
            Some(start + Duration::from_millis(240))
        );
        assert_eq!(throttle.ready_at(&quiet), None);
        throttle.charge(&quiet, 1 << 10, THROTTLED_RATE_MIN, start);
        assert!(throttle.ready_at(&quiet) < Some(start));
        // At half of the rate, a large append makes this tenant wait too.
        throttle.charge(&quiet, 1 << 20, THROTTLED_RATE_MIN, start);
        assert!(throttle.ready_at(&quiet) > Some(start + Duration::from_millis(490)));
    }
}
