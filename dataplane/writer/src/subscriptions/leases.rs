//! [`LeaseTable`]: decides which pusher holds each stream of an Exclusive subscription. It has no
//! clock and no I/O. `docs/decisions/0026-leases-follow-health-and-load.md` explains the rules.
//!
//! Leases only avoid duplicate work. If clock skew or a late message makes two pushers push the
//! same stream, the application's position check resolves the conflict.
//!
//! Each shard counts as a stream here, under the name of its cursor. When the number of shards is
//! raised, the old leases end and the new ones are granted at once.

#[cfg(test)]
mod tests;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::v1::{self as pb, ApplicationHealth, PushState};
use pyramid_protocol::shard::cursor_name;
use tokio::time::Instant;

/// How long a lease lasts after its holder's last message, unless [`lease_duration`] prolongs it. A new
/// leader grants no leases for this long, so that the previous leader's leases of this duration
/// expire first.
///
/// A leader that is cut off stops renewing leases when its Raft lease expires, and no other replica
/// can be elected before that. The pause cannot be shorter, because a leader may renew a lease
/// immediately before it transfers leadership.
pub const LEASE_DURATION: Duration = Duration::from_secs(3);

/// With many Pods, a lease lasts this long for each of them, up to a limit.
const LEASE_DURATION_PER_POD: Duration = Duration::from_millis(6);
const LEASE_DURATION_MAX: Duration = Duration::from_secs(9);

/// The number of streams that may move for balance at the same time, and per [`BALANCE_INTERVAL`].
const BALANCE_MOVES_MAX: usize = 8;
const BALANCE_INTERVAL: Duration = Duration::from_secs(1);

/// How often a stream may fail over until an application gets past the push that failed. Failovers
/// from applications that respond do not use up those from applications that do not.
const FAILOVERS_MAX: u32 = 2;

/// How long after its failover a stream may be about to crash its new application.
const TRIAL_DURATION: Duration = Duration::from_secs(15);

/// After a failover, a pod gets no streams for balance for this long once it responds again. Each
/// further failover within [`PROBATION_MAX`] multiplies the time by [`PROBATION_FACTOR`].
const PROBATION_MIN: Duration = Duration::from_secs(30);
const PROBATION_FACTOR: u32 = 4;
const PROBATION_MAX: Duration = Duration::from_secs(32 * 60);

/// The table is updated every second, so a longer gap means that the leader itself was paused.
const UPDATE_GAP_MAX: Duration = Duration::from_secs(2);

/// The number of standbys that are polled, so that they can take over at once. All
/// standbys are polled while fewer than half as many respond.
pub(super) const SPARES_MAX: usize = 4;

/// Returns the duration of a lease on a leader with this many attached Pods.
///
/// Their renewals would otherwise fill the leader's time. A burst of new Pods would then make leases
/// expire, and each move would add to the load.
pub(super) fn lease_duration(pods: usize) -> Duration {
    let duration = LEASE_DURATION_PER_POD * u32::try_from(pods).unwrap_or(u32::MAX);
    duration.clamp(LEASE_DURATION, LEASE_DURATION_MAX)
}

/// An attached pusher.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    /// Pushers that attached earlier have smaller ids.
    pub(super) id: u64,
    /// Its pod, or an empty string if that is unknown.
    pub(super) pod: &'a str,
    pub(super) last_message_at: Instant,
    pub(super) lease_duration: Duration,
    pub(super) health: ApplicationHealth,
    pub(super) has_accepted_records: bool,
    pub(super) reports: &'a BTreeMap<String, pb::StreamReport>,
    /// Whether its first report has arrived. From then on, it stands by where it has no report.
    pub(super) has_reported: bool,
    /// The number of streams that its pod has in other subscriptions.
    pub(super) load_elsewhere: usize,
}

/// A lease as its holder sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    pub(crate) until: Instant,
    pub(crate) failovers: Option<pb::Failovers>,
}

/// The reason why a stream has moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MoveReason {
    PusherGone,
    Failover,
    LastFailover,
    Balance,
}

impl MoveReason {
    pub(super) const fn text(self) -> &'static str {
        match self {
            Self::PusherGone => "its pusher has stopped or cannot be reached",
            Self::Failover => "its application is down, or fails its pushes",
            Self::LastFailover => {
                "another application fails at the same records; it fails over again only after \
                 they are accepted, or after `pyramid sub retry`"
            }
            Self::Balance => "to spread the streams evenly",
        }
    }
}

/// A completed move of a stream between two pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) stream: String,
    pub(super) from: String,
    pub(super) to: String,
    pub(super) reason: MoveReason,
}

/// The result of [`LeaseTable::update`].
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The pushers that have gained or lost a lease.
    pub(super) pushers: BTreeSet<u64>,
    pub(super) moves: Vec<Move>,
    /// The number of streams of each active pusher, once all moves are complete.
    pub(super) loads: BTreeMap<u64, usize>,
    /// The pushers that must be polled, or `None` for all.
    pub(super) polled: Option<BTreeSet<u64>>,
}

/// The leases of one Exclusive subscription.
///
/// A lease expires [`lease_duration`] after its holder's last message, whatever the state of the
/// connection. To move a stream, its lease is revoked first. The stream is free once the holder has
/// finished its push and stands by.
#[derive(Debug, Default)]
pub(super) struct LeaseTable {
    /// An expired lease remains until its stream is granted again, and passes on its failovers.
    leases: BTreeMap<String, Lease>,
    holders: HolderIndex,
    /// When streams last started to move for balance.
    balanced_at: Option<Instant>,
    /// The subscription's retry token at the last update.
    retry_token: Option<String>,
    /// The pushers that streams have recently left in a failover.
    probations: BTreeMap<u64, Probation>,
    updated_at: Option<Instant>,
    /// The end of the leader's last pause. It could not receive the pushers' messages until then.
    resumed_at: Option<Instant>,
}

/// The streams of all leases by pod and holder, so that a pusher's message touches only its own.
#[derive(Debug, Default)]
struct HolderIndex(BTreeMap<String, BTreeMap<u64, BTreeSet<String>>>);

impl HolderIndex {
    fn insert(&mut self, stream: &str, holder: &Candidate<'_>) {
        let holders = self.0.entry(holder.pod.to_owned()).or_default();
        holders
            .entry(holder.id)
            .or_default()
            .insert(stream.to_owned());
    }

    fn remove(&mut self, stream: &str, lease: &Lease) {
        let Some(holders) = self.0.get_mut(&lease.pod) else {
            return;
        };
        if let Some(streams) = holders.get_mut(&lease.holder)
            && streams.remove(stream)
            && streams.is_empty()
        {
            holders.remove(&lease.holder);
        }
        if holders.is_empty() {
            self.0.remove(&lease.pod);
        }
    }

    fn streams(&self, pod: &str, id: u64) -> impl Iterator<Item = &String> {
        self.0
            .get(pod)
            .and_then(|it| it.get(&id))
            .into_iter()
            .flatten()
    }
}

#[derive(Clone, Copy, Debug)]
struct Probation {
    length: Duration,
    until: Instant,
}

impl Probation {
    /// Returns the probation after a failover. One that is still running is not prolonged.
    fn after(before: Option<Self>, now: Instant) -> Self {
        let length = match before {
            Some(running) if now < running.until => return running,
            Some(ended) => (ended.length * PROBATION_FACTOR).min(PROBATION_MAX),
            None => PROBATION_MIN,
        };
        Self {
            length,
            until: now + length,
        }
    }
}

#[derive(Debug)]
struct Lease {
    holder: u64,
    pod: String,
    granted_at: Instant,
    until: Instant,
    revocation: Option<Revocation>,
    failovers: Option<pb::Failovers>,
}

#[derive(Clone, Copy, Debug)]
struct Revocation {
    /// The pusher that is to receive the stream.
    to: u64,
    reason: MoveReason,
}

impl Lease {
    fn new(holder: &Candidate<'_>, failovers: Option<pb::Failovers>, now: Instant) -> Self {
        Self {
            holder: holder.id,
            pod: holder.pod.to_owned(),
            granted_at: now,
            until: holder.last_message_at + holder.lease_duration,
            revocation: None,
            failovers,
        }
    }

    /// Returns the pusher that has the stream once a move is complete.
    fn owner(&self) -> u64 {
        self.revocation
            .map_or(self.holder, |revocation| revocation.to)
    }

    fn is_held(&self, now: Instant) -> bool {
        now < self.until && self.revocation.is_none()
    }

    fn renew(
        &mut self,
        holder: &Candidate<'_>,
        report: Option<&pb::StreamReport>,
        resumed_at: Option<Instant>,
        now: Instant,
    ) {
        if self.revocation.is_none() {
            self.failovers
                .take_if(|it| report.is_some_and(|report| has_recovered(report, *it)));
        } else if report.map_or(holder.has_reported, pb::StreamReport::has_stopped) {
            self.until = self.until.min(now);
            return;
        } else if holder.health == ApplicationHealth::Down {
            // The holder's push may hang for a long time, so the lease expires instead.
            return;
        }
        let heard_at =
            resumed_at.map_or(holder.last_message_at, |at| at.max(holder.last_message_at));
        self.until = heard_at + holder.lease_duration;
    }

    /// Returns the stream's failovers after one more, given the last report of its holder.
    fn next_failovers(&self, report: Option<&pb::StreamReport>, is_outage: bool) -> pb::Failovers {
        let before = self.failovers.unwrap_or_default();
        let failed_next_offset = report.and_then(|report| {
            // Between two records of a shard, there is about one of each other shard.
            let spacing = report.shard.map_or(1, |shard| u64::from(shard.count));
            let span = report
                .push_records
                .saturating_sub(1)
                .saturating_mul(spacing);
            Some(
                report
                    .accepted?
                    .offset
                    .saturating_add(span)
                    .saturating_add(1),
            )
        });
        pb::Failovers {
            count: before.count.saturating_add(1),
            outages: before.outages.saturating_add(is_outage.into()),
            failed_next_offset: failed_next_offset.unwrap_or(before.failed_next_offset),
        }
    }
}

fn stream_of(cursor: &str) -> &str {
    cursor.split_once('#').map_or(cursor, |(stream, _)| stream)
}

/// Returns whether a stream should be tried on another pod. The pusher decides when its application
/// has failed for long enough, as a whole or in this stream.
fn is_failing(holder: &Candidate<'_>, report: Option<&pb::StreamReport>) -> bool {
    holder.health == ApplicationHealth::Down || report.is_some_and(|it| it.keeps_failing)
}

/// Returns whether the records that failed before a failover have turned out to be harmless.
fn has_recovered(report: &pb::StreamReport, failovers: pb::Failovers) -> bool {
    [PushState::Waiting, PushState::HaltedRejected].contains(&report.state())
        || report
            .accepted
            .is_some_and(|accepted| accepted.offset >= failovers.failed_next_offset)
}

/// Returns whether a stream can move for balance. A halted or failing stream would not work any
/// better elsewhere, and its state would be lost.
fn is_movable(lease: &Lease, report: Option<&pb::StreamReport>, now: Instant) -> bool {
    lease.is_held(now)
        && lease.failovers.is_none()
        && report.is_some_and(|it| [PushState::Pushing, PushState::Waiting].contains(&it.state()))
}

/// An active pusher and a summary of its streams.
#[expect(clippy::struct_excessive_bools, reason = "these facts are independent")]
struct Workload<'a> {
    pusher: Candidate<'a>,
    /// The number of its streams, once all moves are complete.
    load: usize,
    /// The number of its streams that can move for balance.
    movable: usize,
    /// Whether its application responds to probes, but does not accept some records.
    is_retrying: bool,
    /// Whether one of its streams has just failed over, and may crash the application.
    is_on_trial: bool,
    /// Whether it gets no streams for balance, because streams have recently failed there.
    is_on_probation: bool,
    /// Whether it is on probation, or was within [`PROBATION_MAX`].
    has_failed: bool,
}

impl Workload<'_> {
    fn is_healthy(&self) -> bool {
        self.pusher.health == ApplicationHealth::Healthy
    }

    fn reliability(&self) -> Reliability {
        match self.pusher.has_accepted_records {
            true if self.is_on_probation => Reliability::Suspect,
            true => Reliability::Proven,
            false if self.is_retrying || self.has_failed => Reliability::Broken,
            false => Reliability::Untried,
        }
    }

    /// The pusher with the smallest rank receives the next stream.
    fn rank(&self) -> Rank {
        let health = match self.pusher.health {
            ApplicationHealth::Healthy => 0,
            ApplicationHealth::Recovering => 1,
            ApplicationHealth::Unspecified => 2,
            ApplicationHealth::Down => 3,
        };
        (
            health,
            self.is_retrying || self.is_on_probation,
            self.load,
            self.pusher.load_elsewhere,
            self.pusher.id,
        )
    }
}

/// The active pushers by id.
type Workloads<'a> = BTreeMap<u64, Workload<'a>>;

/// The result of [`Workload::rank`]. It ends with the pusher's id.
type Rank = (u8, bool, usize, usize, u64);

/// What is known about a pod's ability to apply records, from best to worst. Probes cannot show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reliability {
    /// It has accepted records, and has not failed lately.
    Proven,
    /// It has neither accepted records nor failed.
    Untried,
    /// It has accepted records, but has failed lately. Some records may be the cause.
    Suspect,
    /// It has only ever failed, as a bad release does.
    Broken,
}

/// The healthy pushers, with the best target of a failover first.
#[derive(Default)]
struct FailoverTargets {
    all: BTreeSet<(Reliability, Rank)>,
    without_trial: BTreeSet<(Reliability, Rank)>,
}

impl FailoverTargets {
    fn new(workloads: &Workloads<'_>) -> Self {
        let mut targets = Self::default();
        workloads.values().for_each(|it| targets.insert(it));
        targets
    }

    fn insert(&mut self, workload: &Workload<'_>) {
        let key = (workload.reliability(), workload.rank());
        if workload.is_healthy() {
            self.all.insert(key);
            if !workload.is_on_trial {
                self.without_trial.insert(key);
            }
        }
    }

    fn remove(&mut self, workload: &Workload<'_>) {
        let key = (workload.reliability(), workload.rank());
        self.all.remove(&key);
        self.without_trial.remove(&key);
    }

    /// Returns the id of the pusher that is to receive a stream of `holder`, if there is one yet.
    ///
    /// A stream stays where its last failover takes it. So that one waits for a pod of the best
    /// kind which no other stream is about to crash. It leaves a pod that responds only for one that
    /// may be better.
    fn choose(&self, holder: &Candidate<'_>, is_last: bool) -> Option<u64> {
        let best_of = |targets: &BTreeSet<(Reliability, Rank)>| {
            let mut all = targets.iter().map(|(kind, (.., id))| (*kind, *id));
            all.find(|(_, id)| *id != holder.id)
        };
        let (best, id) = best_of(&self.all)?;
        if !is_last {
            return Some(id);
        }
        let (kind, id) = best_of(&self.without_trial)?;
        let may_be_better = kind != Reliability::Broken || holder.health == ApplicationHealth::Down;
        (kind == best && may_be_better).then_some(id)
    }
}

impl LeaseTable {
    /// Renews and expires leases. If `may_grant` is set, also grants the free streams and starts
    /// moves. `candidates` must be sorted by id.
    pub(super) fn update(
        &mut self,
        now: Instant,
        may_grant: bool,
        subscription: &stored::Subscription,
        candidates: &[Candidate<'_>],
    ) -> Changes {
        let cursors = subscription
            .cursors()
            .map(|(stream, shard)| cursor_name(stream, shard.to_field()));
        self.place(now, may_grant, subscription, &cursors.collect(), candidates)
    }

    fn place(
        &mut self,
        now: Instant,
        may_grant: bool,
        subscription: &stored::Subscription,
        cursors: &BTreeSet<String>,
        candidates: &[Candidate<'_>],
    ) -> Changes {
        self.leases.retain(|cursor, lease| {
            let is_current = cursors.contains(cursor);
            if !is_current {
                self.holders.remove(cursor, lease);
            }
            is_current
        });
        self.renew(now, subscription, candidates);
        let mut workloads = self.workloads(now, candidates);
        let mut changes = Changes::default();
        if may_grant {
            self.grant(now, cursors, &mut workloads, &mut changes);
            if !subscription.paused {
                self.fail_over(now, &mut workloads, &mut changes);
                self.balance(now, &mut workloads, &mut changes);
            }
        }
        changes.loads = workloads
            .iter()
            .map(|(id, workload)| (*id, workload.load))
            .collect();
        changes.polled = self.polled(&workloads);
        changes
    }

    /// Returns the pushers that have or await a lease and the best standbys, unless those are too few.
    fn polled(&self, workloads: &Workloads<'_>) -> Option<BTreeSet<u64>> {
        let standbys = workloads.values().filter(|it| it.load == 0);
        let mut spares: Vec<_> = standbys.map(Workload::rank).collect();
        if spares.len() < SPARES_MAX / 2 {
            return None;
        }
        spares.sort_unstable();
        let spares = spares.into_iter().take(SPARES_MAX).map(|(.., id)| id);
        let holders = self.leases.values().flat_map(|it| [it.holder, it.owner()]);
        Some(spares.chain(holders).collect())
    }

    fn detect_pause(&mut self, now: Instant) {
        if self
            .updated_at
            .replace(now)
            .is_some_and(|before| now > before + UPDATE_GAP_MAX)
        {
            self.resumed_at = Some(now);
        }
    }

    /// Applies a pusher's report on a stream, if it has the lease. Returns whether that is revoked.
    pub(super) fn observe(&mut self, pusher: &Candidate<'_>, stream: &str, now: Instant) -> bool {
        let Some(lease) = self
            .leases
            .get_mut(stream)
            .filter(|it| it.holder == pusher.id)
        else {
            return false;
        };
        lease.renew(pusher, pusher.reports.get(stream), self.resumed_at, now);
        lease.revocation.is_some()
    }

    /// Renews the leases of one pusher, and returns those that it holds. The table thus knows of
    /// every expiry that a pusher is promised.
    pub(super) fn renew_own(
        &mut self,
        pusher: &Candidate<'_>,
        now: Instant,
    ) -> Vec<(String, Grant)> {
        self.detect_pause(now);
        let mut held = Vec::new();
        for stream in self.holders.streams(pusher.pod, pusher.id) {
            if let Some(lease) = self.leases.get_mut(stream) {
                lease.renew(pusher, pusher.reports.get(stream), self.resumed_at, now);
            }
            let grant = self.held(stream, pusher.id, now);
            held.extend(grant.map(|grant| (stream.clone(), grant)));
        }
        held
    }

    fn renew(
        &mut self,
        now: Instant,
        subscription: &stored::Subscription,
        candidates: &[Candidate<'_>],
    ) {
        let token = self.retry_token.replace(subscription.retry_token.clone());
        let is_retried = token.is_some_and(|token| token != subscription.retry_token);
        self.detect_pause(now);
        let find = |id: u64| candidates.get(candidates.binary_search_by_key(&id, |it| it.id).ok()?);
        for (stream, lease) in &mut self.leases {
            lease.failovers.take_if(|_| is_retried);
            if let Some(holder) = find(lease.holder) {
                lease.renew(holder, holder.reports.get(stream), self.resumed_at, now);
            }
        }
        self.probations.retain(|id, probation| {
            let Some(pusher) = find(*id) else {
                return false;
            };
            if pusher.health == ApplicationHealth::Down && now < probation.until {
                probation.until = now + probation.length;
            }
            !is_retried && now < probation.until + PROBATION_MAX
        });
    }

    fn workloads<'a>(&self, now: Instant, candidates: &[Candidate<'a>]) -> Workloads<'a> {
        let mut workloads = Workloads::new();
        for &pusher in candidates
            .iter()
            .filter(|it| now < it.last_message_at + it.lease_duration)
        {
            let is_on_probation = self
                .probations
                .get(&pusher.id)
                .is_some_and(|it| now < it.until);
            let workload = Workload {
                pusher,
                load: 0,
                movable: 0,
                is_retrying: false,
                is_on_trial: false,
                is_on_probation,
                has_failed: self.probations.contains_key(&pusher.id),
            };
            workloads.insert(pusher.id, workload);
        }
        for (stream, lease) in &self.leases {
            let Some(workload) = workloads.get_mut(&lease.owner()) else {
                continue;
            };
            let report = workload.pusher.reports.get(stream);
            workload.load += 1;
            workload.movable += usize::from(is_movable(lease, report, now));
            // `Retrying` without a position can mean a missing stream, which is not the Pod's
            // fault.
            workload.is_retrying |=
                report.is_some_and(|it| it.state() == PushState::Retrying && it.accepted.is_some());
            workload.is_on_trial |= lease.failovers.is_some()
                && (lease.revocation.is_some() || now < lease.granted_at + TRIAL_DURATION);
        }
        workloads
    }

    /// Grants each free stream to the pusher for which it was revoked, or else to the best one.
    fn grant(
        &mut self,
        now: Instant,
        streams: &BTreeSet<String>,
        workloads: &mut Workloads<'_>,
        changes: &mut Changes,
    ) {
        let mut ranks: Option<BTreeSet<Rank>> = None;
        for stream in streams {
            let old = self.leases.get(stream);
            if old.is_some_and(|lease| now < lease.until) {
                continue;
            }
            let revocation = old.and_then(|lease| lease.revocation);
            let planned = revocation.and_then(|it| workloads.get(&it.to));
            let pusher = if let Some(planned) = planned.filter(|it| it.is_healthy()) {
                planned.pusher
            } else {
                let ranks =
                    ranks.get_or_insert_with(|| workloads.values().map(Workload::rank).collect());
                let Some(best) = ranks
                    .pop_first()
                    .and_then(|(.., id)| workloads.get_mut(&id))
                else {
                    return;
                };
                best.load += 1;
                ranks.insert(best.rank());
                best.pusher
            };
            let lease = Lease::new(&pusher, old.and_then(|lease| lease.failovers), now);
            changes.pushers.insert(pusher.id);
            if let Some(old) = old {
                self.holders.remove(stream, old);
            }
            self.holders.insert(stream, &pusher);
            if let Some(old) = self.leases.insert(stream.clone(), lease)
                && old.holder != pusher.id
            {
                changes.pushers.insert(old.holder);
                changes.moves.push(Move {
                    stream: stream.clone(),
                    from: old.pod,
                    to: pusher.pod.to_owned(),
                    reason: revocation.map_or(MoveReason::PusherGone, |it| it.reason),
                });
            }
        }
    }

    /// Revokes the leases of the streams that their application fails, if another one is healthy.
    fn fail_over(&mut self, now: Instant, workloads: &mut Workloads<'_>, changes: &mut Changes) {
        let mut targets = None;
        for (stream, lease) in &mut self.leases {
            let Some(holder) = workloads.get(&lease.holder).map(|it| it.pusher) else {
                continue;
            };
            let report = holder.reports.get(stream);
            let is_outage = holder.health != ApplicationHealth::Healthy;
            let failovers = lease.next_failovers(report, is_outage);
            let count = if is_outage {
                failovers.outages
            } else {
                failovers.count
            };
            if !is_failing(&holder, report) || !lease.is_held(now) || count > FAILOVERS_MAX {
                continue;
            }
            let is_last = count == FAILOVERS_MAX;
            let targets = targets.get_or_insert_with(|| FailoverTargets::new(workloads));
            let best = targets.choose(&holder, is_last);
            let Some(target) = best.and_then(|id| workloads.get_mut(&id)) else {
                continue;
            };
            lease.failovers = Some(failovers);
            let reason = if is_last {
                MoveReason::LastFailover
            } else {
                MoveReason::Failover
            };
            targets.remove(target);
            target.load += 1;
            target.is_on_trial = true;
            targets.insert(target);
            lease.revocation = Some(Revocation {
                to: target.pusher.id,
                reason,
            });
            changes.pushers.insert(holder.id);
            if let Some(workload) = workloads.get_mut(&holder.id) {
                targets.remove(workload);
                workload.load = workload.load.saturating_sub(1);
                workload.is_on_probation = true;
                workload.has_failed = true;
                targets.insert(workload);
            }
            let probation = Probation::after(self.probations.get(&holder.id).copied(), now);
            self.probations.insert(holder.id, probation);
        }
    }

    /// Revokes a few leases of the busiest pushers in favour of the least busy ones.
    ///
    /// Each move makes the loads in this subscription more even, or keeps them as even and makes
    /// the total loads of the pods more even. Therefore the moves come to an end.
    fn balance(&mut self, now: Instant, workloads: &mut Workloads<'_>, changes: &mut Changes) {
        if self
            .balanced_at
            .is_some_and(|at| now < at + BALANCE_INTERVAL)
        {
            return;
        }
        let moving = self
            .leases
            .values()
            .filter(|lease| lease.revocation.is_some())
            .count();
        for _ in moving..BALANCE_MOVES_MAX {
            let sources = workloads.values().filter(|it| it.movable > 0);
            let source = sources.max_by_key(|it| (it.load, it.pusher.load_elsewhere));
            let targets = workloads
                .values()
                .filter(|it| it.is_healthy() && !it.is_retrying && !it.is_on_probation);
            let Some((source, target)) = source.zip(targets.min_by_key(|it| it.rank())) else {
                return;
            };
            let from = source.pusher;
            let to = target.pusher;
            if (source.load, from.load_elsewhere) <= (target.load + 1, to.load_elsewhere) {
                return;
            }
            let found = self.next_to_move(&from, to.id, now);
            let Some(lease) = found.and_then(|cursor| self.leases.get_mut(&cursor)) else {
                return;
            };
            lease.revocation = Some(Revocation {
                to: to.id,
                reason: MoveReason::Balance,
            });
            self.balanced_at = Some(now);
            changes.pushers.insert(from.id);
            workloads.entry(to.id).and_modify(|it| it.load += 1);
            workloads.entry(from.id).and_modify(|it| {
                it.load = it.load.saturating_sub(1);
                it.movable -= 1;
            });
        }
    }

    /// Returns the movable cursor whose stream is shared least evenly between two pushers. Otherwise
    /// one of them could get all shards of a busy stream, and the other one those of an idle one.
    fn next_to_move(&self, from: &Candidate<'_>, to: u64, now: Instant) -> Option<String> {
        let mut balances: BTreeMap<&str, i32> = BTreeMap::new();
        for (cursor, lease) in &self.leases {
            let owner = lease.owner();
            *balances.entry(stream_of(cursor)).or_default() +=
                i32::from(owner == to) - i32::from(owner == from.id);
        }
        let movable = self.leases.iter().filter(|(cursor, lease)| {
            lease.holder == from.id && is_movable(lease, from.reports.get(*cursor), now)
        });
        let found = movable.min_by_key(|(cursor, _)| balances.get(stream_of(cursor)).copied());
        found.map(|(cursor, _)| cursor.clone())
    }

    /// Restores the leases that a pusher had from the previous leader, unless they have a holder.
    pub(super) fn claim(
        &mut self,
        pusher: &Candidate<'_>,
        claims: &[pb::LeaseClaim],
        now: Instant,
    ) {
        for claim in claims {
            if let Entry::Vacant(free) = self.leases.entry(cursor_name(&claim.stream, claim.shard))
            {
                self.holders.insert(free.key(), pusher);
                free.insert(Lease::new(pusher, claim.failovers, now));
            }
        }
    }

    /// Transfers the leases of a reconnecting pod to its new attachment. A pusher without a pod
    /// name is always treated as new. Returns the pushers that have lost the leases.
    pub(super) fn take_over(&mut self, pod: &str, id: u64, now: Instant) -> Vec<u64> {
        let Some(holders) = self.holders.0.get_mut(pod).filter(|_| !pod.is_empty()) else {
            return Vec::new();
        };
        let former = holders.keys().copied().collect();
        let streams: BTreeSet<_> = std::mem::take(holders).into_values().flatten().collect();
        for stream in &streams {
            if let Some(lease) = self.leases.get_mut(stream) {
                lease.holder = id;
                lease.until = now + LEASE_DURATION;
            }
        }
        holders.insert(id, streams);
        former
    }

    /// Returns the number of leases of all calls of a pod, including expired ones.
    pub(super) fn count_of_pod(&self, pod: &str) -> usize {
        let holders = self.holders.0.get(pod);
        holders.map_or(0, |it| it.values().map(BTreeSet::len).sum())
    }

    /// Ends all leases of a pusher that has left.
    pub(super) fn release(&mut self, pod: &str, id: u64, now: Instant) {
        for stream in self.holders.streams(pod, id) {
            if let Some(lease) = self.leases.get_mut(stream) {
                lease.until = now;
            }
        }
    }

    /// Returns the stream's lease if the pusher `by` holds it.
    fn held(&self, stream: &str, by: u64, now: Instant) -> Option<Grant> {
        let lease = self
            .leases
            .get(stream)
            .filter(|it| it.holder == by && it.is_held(now))?;
        Some(Grant {
            until: lease.until,
            failovers: lease.failovers,
        })
    }

    /// Returns when the next lease expires.
    pub(super) fn next_expiry(&self, now: Instant) -> Option<Instant> {
        self.leases
            .values()
            .map(|lease| lease.until)
            .filter(|until| now < *until)
            .min()
    }
}
