//! [`Scheduler`] holds all work that waits for the log, and decides what the next entry contains.
//!
//! It reads no clock, does no I/O and sends no reply. The appender passes in a [`LogStatus`], and
//! carries out the [`Decision`].
//!
//! Entries with appends take turns with commands, so that an overload cannot delay the commands
//! that free the log. Work that waits for space keeps the turn, so that it cannot starve. An append
//! that waits for its tenant's rate, the throttle of a filling log or a key holds up no other tenant.
//!
//! After an append fails, all later appends of the same session and stream are refused, so that a
//! session never has gaps.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use std::{iter, mem};

use bytes::Bytes;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{Offset, Records, StreamId};
use pyramid_state::entry::{self, Append, Entry, Stamp};
use pyramid_state::{AppendOutcome, StateChange, Tenant};
use pyramid_wal::{AvailableSpace, WalUsage};
use tokio::time::Instant;

use super::conditions::{Condition, Conditions, ProposedAppend, Verdict};
use super::fair_queue::FairQueue;
use super::gate::{
    CapacityCheck, EntryClass, Lane, PADDING_BYTES, ProposalGate, SMALL_ENTRY_BYTES,
    class_and_level,
};
use super::{AppenderFailure, SessionStream};
use crate::log::admission::{Permit, duration_at};
use crate::metrics::ConditionResult;
use crate::pool::amount;

/// A record of a stream that uses conditions counts as this much larger, because its key is indexed
/// on the Raft thread. An entry thus has at most 4,096 such keys.
const KEY_COST_BYTES: usize = 256;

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

/// An admitted append that is not part of an entry yet.
pub(super) struct WaitingAppend<A> {
    pub(super) append: Append,
    /// The condition on the append's keys. It never enters the log.
    pub(super) condition: Option<Box<Condition>>,
    pub(super) reply: AppendReply<A>,
}

/// What an append holds until it has a result.
pub(super) struct AppendReply<A> {
    pub(super) session: SessionStream,
    pub(super) permit: Permit,
    pub(super) sender: A,
}

/// The inputs of one decision.
pub(super) struct LogStatus<'a> {
    pub(super) now: Instant,
    /// The stamp of the next entry.
    pub(super) stamp: Stamp,
    /// How full the log is on a majority.
    pub(super) usage: WalUsage,
    pub(super) space: AvailableSpace,
    pub(super) has_entries_in_flight: bool,
    /// The level never falls, so the applied one is safe to use.
    pub(super) feature_level: u32,
    /// Returns the applied end of a stream, unless it was deleted.
    pub(super) stream_end: &'a dyn Fn(StreamId) -> Option<Offset>,
}

/// The result of [`Scheduler::next_entry`].
pub(super) struct Decision<A, C> {
    pub(super) step: Step<A, C>,
    pub(super) refused: Vec<(AppendReply<A>, AppenderFailure)>,
    /// The results of the conditions that were decided.
    pub(super) checks: Vec<ConditionResult>,
}

/// What the appender must do next.
pub(super) enum Step<A, C> {
    /// Propose this payload, and pass each append's outcome to [`Scheduler::complete`].
    Appends(Bytes, Vec<(ProposedAppend, AppendReply<A>)>),
    /// Propose this payload.
    Command(Bytes, C),
    RefuseCommand(C, AppenderFailure),
    /// Wait for new work, a change of the log, or [`Scheduler::ready_at`].
    Wait,
}

/// `A` and `C` identify the senders of appends and commands. The scheduler only hands them back.
pub(super) struct Scheduler<A, C> {
    /// The appends that wait for their tenant's rate, by due time and arrival.
    delayed: BTreeMap<(Instant, u64), WaitingAppend<A>>,
    queue: FairQueue<WaitingAppend<A>>,
    /// The appends that have had their turn, by the number of the append in flight that has one of
    /// their keys (0 if they only lacked room), and then by their place in line.
    deferred: BTreeMap<(u64, u64), WaitingAppend<A>>,
    arrivals: u64,
    command: Option<(Command, C)>,
    is_turn_of_commands: bool,
    pub(super) gate: ProposalGate,
    conditions: Conditions,
    throttle: Throttle,
    last_tenant: Option<Tenant>,
    shared_until: Option<Instant>,
}

impl<A, C> Scheduler<A, C> {
    pub(super) fn new() -> Self {
        Self {
            delayed: BTreeMap::new(),
            queue: FairQueue::new(),
            deferred: BTreeMap::new(),
            arrivals: 0,
            command: None,
            is_turn_of_commands: true,
            gate: ProposalGate::default(),
            conditions: Conditions::new(),
            throttle: Throttle::default(),
            last_tenant: None,
            shared_until: None,
        }
    }

    /// Returns whether any work waits, other than for the outcome of an append.
    pub(super) fn has_work(&self) -> bool {
        self.queue.tenants().next().is_some()
            || self.has_front()
            || !self.delayed.is_empty()
            || self.command.is_some()
    }

    fn has_front(&self) -> bool {
        front(&self.deferred, &self.conditions).next().is_some()
    }

    /// Returns the kind of entry that appends can get before the next flush.
    pub(super) fn append_lane(&self, now: Instant, is_in_flight: bool) -> Option<Lane> {
        let is_shared = self.shared_until.is_some_and(|until| now < until);
        self.gate.append_lane(is_shared, is_in_flight)
    }

    /// Returns whether a command may be pushed. The scheduler holds only the next one.
    pub(super) fn needs_command(&self) -> bool {
        self.command.is_none()
    }

    pub(super) fn push_command(&mut self, command: Command, reply: C) {
        self.command = Some((command, reply));
    }

    pub(super) fn push_append(&mut self, waiting: WaitingAppend<A>, now: Instant) {
        let permit = &waiting.reply.permit;
        let last_tenant = self.last_tenant.replace(permit.tenant.clone());
        if last_tenant.is_some_and(|last| last != permit.tenant) {
            self.shared_until = Some(now + SHARED_DURATION);
        }
        // Even an append that is due goes through `delayed`, after the earlier ones.
        if let Some(not_before) = permit.not_before {
            self.arrivals += 1;
            self.delayed.insert((not_before, self.arrivals), waiting);
        } else {
            self.enqueue(waiting);
        }
    }

    fn enqueue(&mut self, waiting: WaitingAppend<A>) {
        let tenant = waiting.reply.permit.tenant.clone();
        let cost = waiting.reply.permit.bytes + self.key_cost(&waiting);
        self.queue
            .push(tenant, waiting.append.stream_id, cost, waiting);
    }

    fn key_cost(&self, waiting: &WaitingAppend<A>) -> usize {
        let append = &waiting.append;
        let is_indexed = waiting.condition.is_some() || self.conditions.has_table(append.stream_id);
        let records = append.records.as_ref().filter(|_| is_indexed);
        records.map_or(0, |it| it.count() as usize * KEY_COST_BYTES)
    }

    /// Decides on the next entry, which holds as many appends as fit, or a single command.
    pub(super) fn next_entry(&mut self, log: &LogStatus<'_>) -> Decision<A, C> {
        while let Some(due) = self
            .delayed
            .first_entry()
            .filter(|it| it.key().0 <= log.now)
        {
            let due = due.remove();
            self.enqueue(due);
        }
        if !is_throttled(log.usage) {
            self.throttle = Throttle::default();
        }
        let mut decision = Decision {
            step: Step::Wait,
            refused: Vec::new(),
            checks: Vec::new(),
        };
        let has_command = self.command.is_some() && self.gate.takes_commands();
        if !(has_command && self.is_turn_of_commands)
            && let Some(lane) = self.append_lane(log.now, log.has_entries_in_flight)
        {
            self.pack_appends(lane, log, &mut decision);
            let waits_for_space = lane == Lane::Appends && self.has_front();
            if waits_for_space || !matches!(decision.step, Step::Wait) {
                return decision;
            }
        }
        if let Some((command, reply)) = self.command.take_if(|_| has_command) {
            decision.step = self.decide_command(command, reply, log);
            self.is_turn_of_commands = self.command.is_some();
        }
        decision
    }

    fn decide_command(&mut self, command: Command, reply: C, log: &LogStatus<'_>) -> Step<A, C> {
        let (class, required) = class_and_level(&command);
        let level = log.feature_level;
        if level < required {
            let failure = AppenderFailure::FeatureLevelTooLow { level, required };
            return Step::RefuseCommand(reply, failure);
        }
        // The appends that a drain refuses must break their sessions before it is undone.
        // Otherwise their successors would be written after a gap.
        let fit = if matches!(command, Command::SetDrained(_)) && log.has_entries_in_flight {
            CapacityCheck::FitsLater
        } else {
            self.gate.fits(class, command.encoded_len(), log.space)
        };
        match fit {
            CapacityCheck::Fits => self.command_entry(log.stamp, command, reply),
            CapacityCheck::LogFull => Step::RefuseCommand(reply, AppenderFailure::LogFull),
            CapacityCheck::FitsLater => {
                self.push_command(command, reply);
                Step::Wait
            }
        }
    }

    /// Makes a command the next entry, without any check.
    pub(super) fn command_entry(&mut self, stamp: Stamp, command: Command, reply: C) -> Step<A, C> {
        let payload = Entry::Control { stamp, command }.encode();
        let len = payload.len() as u64;
        self.gate
            .record(Lane::Commands, stamp.number, len, BTreeSet::new());
        Step::Command(payload, reply)
    }

    fn pack_appends(&mut self, lane: Lane, log: &LogStatus<'_>, decision: &mut Decision<A, C>) {
        let mut appends = Vec::new();
        let mut replies = Vec::new();
        let mut data_len = 0;
        let mut cost = 0;
        let busy = self.gate.busy_tenants();
        while let Some(mut next) =
            self.pop(lane, &busy, entry::batch_len(appends.len(), cost), log.now)
        {
            let next_len = data_len + next.append.plain_len();
            let next_cost = cost + next.append.plain_len() + self.key_cost(&next);
            let entry_len = entry::batch_len(appends.len(), next_len);
            let fit = self.gate.fits(EntryClass::AddsData, entry_len, log.space);
            let fits_entry = entry::fits_one_entry(appends.len() + 1, next_cost);
            let failure = if next.reply.session.is_broken() {
                AppenderFailure::SessionBroken
            } else if fit == CapacityCheck::LogFull || log.usage.is_over_budget() {
                AppenderFailure::LogFull
            } else if fit == CapacityCheck::FitsLater || !fits_entry {
                // It goes before all others.
                self.arrivals += 1;
                self.deferred.insert((0, u64::MAX - self.arrivals), next);
                break;
            } else {
                match self.check_condition(&mut next, log, &mut decision.checks) {
                    Verdict::Passed if self.charge(&next.reply.permit, appends.is_empty(), log) => {
                        let keys = next.append.records.iter().flat_map(Records::keys);
                        let proposed = self.conditions.propose(next.append.stream_id, keys);
                        replies.push((proposed, next.reply));
                        appends.push(next.append);
                        data_len = next_len;
                        cost = next_cost;
                        continue;
                    }
                    Verdict::Wait { number } => {
                        self.arrivals += 1;
                        self.deferred.insert((number, self.arrivals), next);
                        continue;
                    }
                    Verdict::Passed => AppenderFailure::LogFull,
                    Verdict::Refused { wait_for, .. } => AppenderFailure::KeyChanged { wait_for },
                    Verdict::Undecided => AppenderFailure::Dropped,
                }
            };
            next.reply.session.mark_broken();
            decision.refused.push((next.reply, failure));
        }
        if appends.is_empty() {
            return;
        }
        let payload = entry::encode_appends(log.stamp, appends);
        let tenants = replies.iter().map(|(_, it)| it.permit.tenant.clone());
        let len = payload.len() as u64;
        self.gate
            .record(lane, log.stamp.number, len, tenants.collect());
        self.is_turn_of_commands = true;
        decision.step = Step::Appends(payload, replies);
    }

    /// Returns the next append for an entry that has `entry_cost` so far.
    fn pop(
        &mut self,
        lane: Lane,
        busy: &BTreeSet<Tenant>,
        entry_cost: usize,
        now: Instant,
    ) -> Option<WaitingAppend<A>> {
        if lane == Lane::Appends && self.has_front() {
            return self.deferred.pop_first().map(|(_, waiting)| waiting);
        }
        self.queue.pop(|tenant, cost| {
            let fits_lane = lane == Lane::Appends
                || (entry_cost + cost <= SMALL_ENTRY_BYTES
                    && !busy.contains(tenant)
                    && front(&self.deferred, &self.conditions)
                        .all(|it| it.reply.permit.tenant != *tenant));
            fits_lane && self.throttle.ready_at(tenant).is_none_or(|at| at <= now)
        })
    }

    fn check_condition(
        &mut self,
        waiting: &mut WaitingAppend<A>,
        log: &LogStatus<'_>,
        checks: &mut Vec<ConditionResult>,
    ) -> Verdict {
        let Some(condition) = &mut waiting.condition else {
            return Verdict::Passed;
        };
        // State refuses an append to a deleted stream.
        let Some(end) = (log.stream_end)(waiting.append.stream_id) else {
            return Verdict::Passed;
        };
        let tenant = &waiting.reply.permit.tenant;
        let verdict = self.conditions.check(condition, tenant, end, log.now);
        checks.push(match verdict {
            Verdict::Passed => ConditionResult::Passed,
            Verdict::Refused { is_certain, .. } if is_certain => ConditionResult::Changed,
            Verdict::Refused { .. } => ConditionResult::Unknown,
            Verdict::Wait { .. } | Verdict::Undecided => return verdict,
        });
        verdict
    }

    /// Charges an append that enters the log to its tenant. Returns `false` if it must be refused,
    /// because the tenant has used up its share of the log. The first append of an entry pays for the
    /// padding, which is most of the cost of small appends that arrive one by one.
    fn charge(&mut self, permit: &Permit, is_first: bool, log: &LogStatus<'_>) -> bool {
        if !is_throttled(log.usage) {
            return true;
        }
        let padding_bytes = if is_first { amount(PADDING_BYTES) } else { 0 };
        let bytes = permit.wal_bytes + padding_bytes;
        let tenant = &permit.tenant;
        let Ok(free_bytes) = permit.admission.charge_wal(tenant, bytes, log.usage) else {
            return false;
        };
        self.throttle
            .charge(tenant, permit.wal_bytes, rate(free_bytes), log.now);
        true
    }

    /// Returns when a rate or the throttle next releases an append, after a decision at `now`.
    pub(super) fn ready_at(&self, now: Instant) -> Option<Instant> {
        let tenants = self.queue.tenants();
        let throttled = tenants.filter_map(|tenant| self.throttle.ready_at(tenant));
        let delayed = self.delayed.keys().next().map(|(due, _)| *due);
        throttled.chain(delayed).filter(|at| *at > now).min()
    }

    /// Records the outcome of the oldest append in flight.
    pub(super) fn complete(&mut self, append: ProposedAppend, outcome: &AppendOutcome) {
        let written = if let AppendOutcome::Appended(position) = outcome {
            Some(position.first..position.next)
        } else {
            None
        };
        self.conditions.complete(append, written);
    }

    /// Drops the keys of idle streams, and of one that `change` has deleted.
    pub(super) fn expire_keys(&mut self, change: Option<&StateChange>, now: Instant) {
        if let Some(StateChange::StreamDeleted { stream_id, .. }) = change {
            self.conditions.remove(*stream_id);
        }
        self.conditions.expire(now);
    }

    /// Forgets all entries and keys, because entry numbers may restart and outcomes may be missing.
    /// The next decision must wait until no entry is in flight.
    pub(super) fn reset(&mut self) {
        self.gate.flushed(u64::MAX);
        self.conditions.clear();
    }

    /// Removes all waiting work.
    pub(super) fn take_all(&mut self) -> (Vec<WaitingAppend<A>>, Option<(Command, C)>) {
        let mut appends: Vec<_> = mem::take(&mut self.deferred).into_values().collect();
        appends.extend(iter::from_fn(|| self.queue.pop(|_, _| true)));
        appends.extend(mem::take(&mut self.delayed).into_values());
        (appends, self.command.take())
    }
}

/// Returns the deferred appends that wait only for room. Each precedes all others of its tenant.
fn front<'a, A>(
    deferred: &'a BTreeMap<(u64, u64), WaitingAppend<A>>,
    conditions: &Conditions,
) -> impl Iterator<Item = &'a WaitingAppend<A>> {
    deferred
        .iter()
        .map_while(move |((number, _), waiting)| conditions.is_complete(*number).then_some(waiting))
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
