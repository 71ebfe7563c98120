//! [`Group`]: the pushers and leases of one subscription.
//!
//! A pusher's message touches only its own reports and leases. Whatever concerns all pushers happens
//! in an update, which a message can request but not force.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pyramid_protocol::assignment::{REPORT_TEXT_BYTES_MAX, STANDBY_REPORTS_MAX};
use pyramid_protocol::pb::stored::v1::{DeliveryMode, Subscription};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::shard::cursor_name;
use pyramid_runtime::text::truncate;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::reports::{Departures, EndedCall, PodKey, Pusher, VANISHED_PODS_MAX, VanishedPod};
use crate::memory::MemoryReservation;
use crate::subscriptions::leases::{Candidate, Grant, LEASE_DURATION, LeaseTable, Move};

/// The time between two updates if nothing changes, with and without leases.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
const BROADCAST_UPDATE_INTERVAL: Duration = Duration::from_secs(10);

/// The shortest time between two updates. It grows with the number of Pods and shards, as their
/// cost does.
const UPDATE_PAUSE_PER_ENTRY: Duration = Duration::from_micros(100);
pub(super) const UPDATE_PAUSE_MIN: Duration = Duration::from_millis(20);
const UPDATE_PAUSE_MAX: Duration = Duration::from_millis(500);

/// A pusher is polled this often within the duration of a lease, so one message may be late.
const POLLS_PER_LEASE: u32 = 3;

/// The number of moves that one update logs individually.
const LOGGED_MOVES_MAX: usize = 32;

/// The memory of a call without its texts, claims and reports.
const CALL_BYTES: usize = 3 << 10;

/// The memory of a report without its texts, in a tree whose nodes may be half empty.
const REPORT_BYTES: usize = 2 * size_of::<(String, pb::StreamReport)>() + 64;

/// The memory of an empty group and its task.
const GROUP_BYTES: usize = 12 << 10;

/// The memory of a shard's lease, final report and departed position, and the number of copies of
/// the stream's name in them.
const CURSOR_BYTES: usize = 2 << 10;
const CURSOR_NAME_COPIES: usize = 6;

/// The memory of a vanished Pod with the longest name.
const VANISHED_POD_BYTES: usize = 768;

/// The leases that a pusher of an Exclusive subscription holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseStatus {
    /// The leases with the names of their cursors.
    pub(crate) held: Vec<(String, Grant)>,
    /// The time until the pusher must be polled again. Without one, it is woken when it is needed.
    pub(crate) poll_after: Option<Duration>,
}

/// The state of one pusher's call.
pub(super) struct AttachedCall {
    pub(super) pusher: Pusher,
    pod: PodKey,
    /// Signals that the pusher's [`LeaseStatus`] has changed.
    changes: watch::Sender<()>,
    /// The leases that the pusher had before it attached, until this leader grants leases.
    claims: Vec<pb::LeaseClaim>,
    /// The declaration behind the pusher's last assignment.
    declared: Option<Arc<Subscription>>,
    reports_bytes: usize,
    has_reported: bool,
    is_polled: bool,
    /// It never shrinks, because the pusher relies on the leases that it was sent.
    lease_duration: Duration,
    /// The number of this call's leases, and of its Pod's leases in all subscriptions.
    load: usize,
    pod_load: Arc<AtomicUsize>,
}

impl AttachedCall {
    pub(super) fn new(
        pusher: Pusher,
        pod: PodKey,
        pod_load: Arc<AtomicUsize>,
        claims: Vec<pb::LeaseClaim>,
        changes: watch::Sender<()>,
    ) -> Self {
        Self {
            pusher,
            pod,
            changes,
            claims,
            declared: None,
            reports_bytes: 0,
            has_reported: false,
            is_polled: true,
            lease_duration: LEASE_DURATION,
            load: 0,
            pod_load,
        }
    }

    fn candidate(&self, id: u64) -> Candidate<'_> {
        Candidate {
            id,
            pod: &self.pusher.hello.pod,
            last_message_at: self.pusher.last_message_at,
            lease_duration: self.lease_duration,
            health: self.pusher.health,
            has_accepted_records: self.pusher.has_accepted_records,
            reports: &self.pusher.reports,
            has_reported: self.has_reported,
            load_elsewhere: self.pod_load.load(Ordering::Relaxed) - self.load,
        }
    }

    fn set_load(&mut self, load: usize) {
        let before = std::mem::replace(&mut self.load, load);
        self.pod_load
            .fetch_add(load.wrapping_sub(before), Ordering::Relaxed);
    }

    fn wake(&self) {
        self.changes.send_replace(());
    }

    /// Stores a report and returns its cursor, unless that is no longer assigned.
    fn store(&mut self, report: &pb::StreamReport) -> Option<String> {
        let declared = self.declared.as_ref()?;
        let index = declared.cursor_index(&report.stream, report.shard)?;
        let cursor = cursor_name(&report.stream, report.shard);
        let reports = Arc::make_mut(&mut self.pusher.reports);
        let old = if is_exclusive(declared) && index >= STANDBY_REPORTS_MAX && report.is_blank() {
            reports.remove(&cursor)
        } else {
            // The copies do not keep the allocations of the request.
            let report = pb::StreamReport {
                stream: report.stream.clone(),
                message: truncate(&report.message, REPORT_TEXT_BYTES_MAX).to_owned(),
                ..*report
            };
            self.reports_bytes += report_bytes(&report);
            reports.insert(cursor.clone(), report)
        };
        self.reports_bytes -= old.as_ref().map_or(0, report_bytes);
        Some(cursor)
    }

    /// Returns the memory of the call without its claims, with at least `reports_bytes_min` for reports.
    pub(super) fn memory_bytes(&self, reports_bytes_min: usize) -> usize {
        let Pusher {
            hello,
            append_error,
            probe_error,
            ..
        } = &self.pusher;
        let names =
            hello.subscription.len() + hello.version.len() + hello.pod.len() + self.pod.0.len();
        let texts = append_error.len() + probe_error.len();
        CALL_BYTES + 2 * names + texts + self.reports_bytes.max(reports_bytes_min)
    }
}

fn report_bytes(report: &pb::StreamReport) -> usize {
    REPORT_BYTES + 2 * report.stream.len() + report.message.len()
}

/// Returns the memory of the reports that every pusher of a subscription sends.
pub(super) fn expected_reports_bytes(declared: &Subscription) -> usize {
    let count = if is_exclusive(declared) {
        STANDBY_REPORTS_MAX
    } else {
        usize::MAX
    };
    let cursors = declared.cursors().take(count);
    cursors
        .map(|(stream, _)| REPORT_BYTES + 2 * stream.len())
        .sum()
}

/// Returns whether the subscription has leases.
pub(crate) fn is_exclusive(subscription: &Subscription) -> bool {
    subscription.mode() == DeliveryMode::Exclusive
}

/// The pushers and leases of one subscription.
pub(super) struct Group {
    pub(super) calls: BTreeMap<u64, AttachedCall>,
    calls_by_pod: BTreeSet<(PodKey, u64)>,
    next_id: u64,
    /// The newest declaration that a call has read, and the log's next index at that time.
    declared: Arc<Subscription>,
    declared_index: u64,
    leases: LeaseTable,
    pub(super) departures: Departures,
    /// Accounts for the leases and departures, which outlive the calls.
    pub(super) memory: Option<MemoryReservation>,
    /// The time from which leases are granted, or `None` unless this replica leads.
    grants_from: Option<Instant>,
    /// The time of the last update, and the earliest and the planned time of the next one.
    pub(super) updated_at: Instant,
    paused_until: Instant,
    update_at: Instant,
    /// Signals that the next update is earlier than planned.
    pub(super) rescheduled: Arc<Notify>,
    /// The latest request to check the application's positions.
    pub(super) check_ticket: watch::Sender<Option<pb::FlushTicket>>,
}

impl Group {
    pub(super) fn new(grants_from: Option<Instant>, now: Instant) -> Self {
        Self {
            calls: BTreeMap::new(),
            calls_by_pod: BTreeSet::new(),
            next_id: 0,
            declared: Arc::default(),
            declared_index: 0,
            leases: LeaseTable::default(),
            departures: Departures::default(),
            memory: None,
            grants_from,
            updated_at: now,
            paused_until: now,
            update_at: now,
            rescheduled: Arc::default(),
            check_ticket: watch::Sender::default(),
        }
    }

    /// Forgets the leases of the last term, and its positions, because another leader may record
    /// newer ones.
    pub(super) fn change_term(&mut self, grants_from: Option<Instant>) {
        self.grants_from = grants_from;
        self.leases = LeaseTable::default();
        self.departures = Departures::default();
        self.calls.values().for_each(AttachedCall::wake);
        self.request_update();
    }

    /// Adds a call and returns its id. It gets no leases before [`Group::declare`], because it may
    /// still be refused.
    pub(super) fn attach(&mut self, call: AttachedCall) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.calls_by_pod.insert((Arc::clone(&call.pod), id));
        self.calls.insert(id, call);
        id
    }

    /// Removes a call. Unless the pusher `has_left`, it may still be pushing, so its leases must expire.
    pub(super) fn detach(&mut self, id: u64, has_left: bool, now: Instant) {
        let Some(mut call) = self.calls.remove(&id) else {
            return;
        };
        call.set_load(0);
        let key = |id| (Arc::clone(&call.pod), id);
        self.calls_by_pod.remove(&key(id));
        let is_attached = self
            .calls_by_pod
            .range(key(0)..=key(u64::MAX))
            .next()
            .is_some();
        if has_left {
            self.leases.release(&call.pusher.hello.pod, id, now);
        } else {
            self.leases.renew_own(&call.candidate(id), now);
        }
        self.request_update();
        if self.grants_from.is_none() || call.declared.is_none() {
            return;
        }
        self.departures
            .add_positions(&call.pusher, &self.declared, now);
        // A Broadcast Pod may have its own database, and a restart looks like a scale-down.
        let may_have_database = !is_exclusive(&self.declared) && !call.pusher.reports.is_empty();
        // A Pod without a name could not be recognised when it comes back.
        if (!has_left || may_have_database) && !is_attached && !call.pusher.hello.pod.is_empty() {
            let ended = EndedCall {
                has_left,
                id,
                uid: call.pusher.uid,
                at: now,
                next_id: self.calls.is_empty().then_some(self.next_id),
            };
            self.departures.add_vanished(call.pod, ended);
        }
    }

    /// Sets the declaration that a call has read when the log's next index was `index`.
    pub(super) fn declare(
        &mut self,
        id: u64,
        declared: &Arc<Subscription>,
        index: u64,
        now: Instant,
    ) {
        if index > self.declared_index {
            self.declared_index = index;
            if !Arc::ptr_eq(&self.declared, declared) {
                self.declared = Arc::clone(declared);
                self.departures.retain_streams(declared);
                if !is_exclusive(declared) {
                    self.leases = LeaseTable::default();
                }
            }
        }
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let before = call.declared.replace(Arc::clone(declared));
        if before.as_ref().is_some_and(|it| Arc::ptr_eq(it, declared)) {
            return;
        }
        let is_assigned = |stream: &str, shard| declared.cursor_index(stream, shard).is_some();
        call.claims
            .retain(|it| is_exclusive(declared) && is_assigned(&it.stream, it.shard));
        let reports = Arc::make_mut(&mut call.pusher.reports);
        reports.retain(|_, it| is_assigned(&it.stream, it.shard));
        call.reports_bytes = reports.values().map(report_bytes).sum();
        if !is_exclusive(declared) {
            call.set_load(0);
        }
        if before.is_none() {
            call.pusher.last_message_at = now;
            self.departures.vanished.remove(&call.pod);
            let former = self.leases.take_over(&call.pusher.hello.pod, id, now);
            former
                .iter()
                .filter_map(|id| self.calls.get(id))
                .for_each(AttachedCall::wake);
        }
        self.request_update();
    }

    /// Returns the memory that the group needs apart from its calls, even if all of them break.
    pub(super) fn memory_bytes(&self, declared: &Subscription) -> usize {
        let streams = declared.streams.iter();
        let per_shard: usize = streams
            .map(|it| CURSOR_BYTES + CURSOR_NAME_COPIES * it.len())
            .sum();
        let pods = self.pod_count().min(VANISHED_PODS_MAX);
        GROUP_BYTES + per_shard * declared.shard_count().get() as usize + pods * VANISHED_POD_BYTES
    }

    fn pod_count(&self) -> usize {
        self.calls.len() + self.departures.vanished.len()
    }

    /// Stores a pusher's reports for some of its streams.
    pub(super) fn report(&mut self, id: u64, report: &pb::AttachReport, now: Instant) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let pusher = &mut call.pusher;
        let was_late = call.is_polled && now > pusher.last_message_at + call.lease_duration / 2;
        let mut needs_update = was_late || !call.has_reported || pusher.health != report.health();
        pusher.last_message_at = now;
        pusher.health = report.health();
        pusher.has_accepted_records = report.has_accepted_records;
        pusher.append_error = truncate(&report.append_error, REPORT_TEXT_BYTES_MAX).to_owned();
        pusher.probe_error = truncate(&report.probe_error, REPORT_TEXT_BYTES_MAX).to_owned();
        call.has_reported = true;
        for stream in &report.streams {
            if let Some(cursor) = call.store(stream) {
                let is_revoked = self.leases.observe(&call.candidate(id), &cursor, now);
                needs_update |= is_revoked && stream.has_stopped();
            }
        }
        if needs_update && is_exclusive(&self.declared) {
            // The leases that it knows of may end before it is polled again.
            if was_late {
                call.wake();
            }
            self.request_update();
        }
    }

    /// Returns the number of leases that a call holds, or will take over from its Pod's earlier calls.
    pub(super) fn lease_count(&self, id: u64) -> usize {
        let call = self.calls.get(&id);
        call.map_or(0, |it| self.leases.count_of_pod(&it.pusher.hello.pod))
    }

    /// Renews and returns the leases of one pusher.
    pub(super) fn renew(&mut self, id: u64, duration: Duration, now: Instant) -> LeaseStatus {
        let may_grant = self.may_grant(now);
        if let Some(call) = self.calls.get_mut(&id) {
            call.lease_duration = call.lease_duration.max(duration);
            // The claims are repeated, because the start of the term clears the table.
            self.leases.claim(&call.candidate(id), &call.claims, now);
            if may_grant {
                call.claims = Vec::new();
            }
        }
        self.update_if_due(now);
        let Some(call) = self.calls.get(&id) else {
            return LeaseStatus::default();
        };
        let mut held = self.leases.renew_own(&call.candidate(id), now);
        if !may_grant {
            // A claimed stream is only reserved until the previous leader's leases have expired.
            for (_, grant) in &mut held {
                grant.until = now;
            }
        }
        let is_polled = call.is_polled || !held.is_empty();
        let poll_after = is_polled.then(|| call.lease_duration / POLLS_PER_LEASE);
        LeaseStatus { held, poll_after }
    }

    fn may_grant(&self, at: Instant) -> bool {
        self.grants_from.is_some_and(|from| from <= at)
    }

    fn request_update(&mut self) {
        if self.paused_until < self.update_at {
            self.update_at = self.paused_until;
            self.rescheduled.notify_one();
        }
    }

    /// Runs an update if one is due, and returns the time of the next one.
    pub(super) fn update_if_due(&mut self, now: Instant) -> Instant {
        // An update before the first declaration would only delay the first leases.
        if self.declared_index == 0 {
            self.update_at = now + BROADCAST_UPDATE_INTERVAL;
        } else if self.update_at <= now {
            self.update(now);
        }
        self.update_at
    }

    pub(super) fn update(&mut self, now: Instant) {
        self.departures.expire(now);
        let next = if is_exclusive(&self.declared) {
            self.place_leases(now);
            let timers = [self.grants_from, self.leases.next_expiry(now)];
            let pending = timers.into_iter().flatten().filter(|at| now < *at);
            pending.fold(now + UPDATE_INTERVAL, Instant::min)
        } else {
            now + BROADCAST_UPDATE_INTERVAL
        };
        let entries = self.pod_count() + self.declared.cursor_count();
        let pause = UPDATE_PAUSE_PER_ENTRY * u32::try_from(entries).unwrap_or(u32::MAX);
        self.updated_at = now;
        self.paused_until = now + pause.clamp(UPDATE_PAUSE_MIN, UPDATE_PAUSE_MAX);
        self.update_at = next.max(self.paused_until);
    }

    /// Updates the lease table, and wakes the pushers whose [`LeaseStatus`] has changed.
    fn place_leases(&mut self, now: Instant) {
        let may_grant = self.may_grant(now);
        let starts_granting = may_grant && !self.may_grant(self.updated_at);
        let assigned = self.calls.iter().filter(|(_, it)| it.declared.is_some());
        let candidates: Vec<_> = assigned.map(|(id, it)| it.candidate(*id)).collect();
        let changes = self
            .leases
            .update(now, may_grant, &self.declared, &candidates);
        for (id, call) in &mut self.calls {
            call.set_load(changes.loads.get(id).copied().unwrap_or(0));
            let was_polled = call.is_polled;
            call.is_polled = changes.polled.as_ref().is_none_or(|it| it.contains(id));
            if changes.pushers.contains(id)
                || (call.is_polled && !was_polled)
                || (starts_granting && call.load > 0)
            {
                call.wake();
            }
        }
        log_moves(&self.declared.name, &changes.moves);
    }

    pub(super) fn last_vanished(&self) -> Option<VanishedPod> {
        self.departures.last_vanished(self.next_id)
    }

    pub(super) fn is_empty(&self, now: Instant) -> bool {
        self.calls.is_empty()
            && self.departures.is_empty()
            && self.leases.next_expiry(now).is_none()
    }
}

fn log_moves(subscription: &str, moves: &[Move]) {
    for one in moves.iter().take(LOGGED_MOVES_MAX) {
        tracing::info!(
            subscription, stream = %one.stream,
            "moved the stream from pod {:?} to {:?}: {}", one.from, one.to, one.reason.text()
        );
    }
    let more = moves.len().saturating_sub(LOGGED_MOVES_MAX);
    if more > 0 {
        tracing::info!(subscription, "moved {more} more streams");
    }
}
