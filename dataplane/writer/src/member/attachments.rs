//! Tracks attached pushers, their reports and their leases. This state is kept in the leader's
//! memory. Only the reported positions are also written to the log.
//!
//! Safety comes from the application's offset check. Reports only show lag, and leases only avoid
//! duplicate work.
//!
//! Reports and leases are kept by the name of their cursor: `orders`, or `orders#5/32` for a shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use pyramid_protocol::limits::{NAME_BYTES_MAX, STREAM_NAME_BYTES_MAX, SUBSCRIPTION_STREAMS_MAX};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::v1::{self as pb, ApplicationHealth, PushState};
use pyramid_protocol::shard::cursor_name;
use pyramid_runtime::text::truncate;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::log::appender::AppenderHandle;
use crate::member::leases::{Candidate, Grant, LEASE_DURATION, LeaseTable, Move};
use crate::member::permissions::Caller;

/// The maximum number of stream reports that are kept per pusher.
const REPORTS_MAX: usize = 10_000;

/// The maximum length of the status message that is kept per stream report.
const MESSAGE_BYTES_MAX: usize = 1_000;

/// The maximum number of pushers that are attached to one subscription.
const PUSHERS_PER_SUBSCRIPTION_MAX: usize = 1_024;

/// A pusher's reports are stale once it has sent nothing for this long. It reports every 10 s.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(25);

/// How long a Pod counts as unknown after its call has broken. A restart takes less, and the chart's
/// alert on an unknown lag takes longer.
pub(crate) const VANISHED_FOR: Duration = Duration::from_secs(180);

/// The subscription has reached its pusher limit. The pusher should retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the subscription has reached its limit of {PUSHERS_PER_SUBSCRIPTION_MAX} attached pushers; \
     retry after one has detached"
)]
pub struct TooManyPushers;

/// The registry of attached pushers.
#[derive(Clone, Default)]
pub struct Attachments(Arc<Mutex<PusherRegistry>>);

#[derive(Default)]
struct PusherRegistry {
    pushers: BTreeMap<u64, Pusher>,
    next_id: u64,
    /// The subscriptions that have a pusher or an unexpired lease.
    subscriptions: BTreeMap<String, SubscriptionPushers>,
    pod_loads: PodLoads,
    /// The final reports by subscription, until their positions are in the log.
    final_reports: BTreeMap<String, Arc<FinalReports>>,
    /// The Pods that have neither detached nor come back, by subscription, oldest first.
    vanished: BTreeMap<String, Vec<VanishedPod>>,
    departed: BTreeMap<String, Arc<DepartedPositions>>,
    /// The term in which this replica is the leader, and the time from which it grants leases.
    leadership: Option<(u64, Instant)>,
}

/// The pushers and leases of one subscription.
#[derive(Default)]
struct SubscriptionPushers {
    calls: BTreeMap<u64, AttachedCall>,
    leases: LeaseTable,
}

impl SubscriptionPushers {
    fn wake_all(&self) {
        for call in self.calls.values() {
            call.changes.send_replace(());
        }
    }
}

/// The state of one pusher's call.
struct AttachedCall {
    /// Signals that the pusher's leases may have changed.
    changes: watch::Sender<()>,
    /// The leases that the pusher had before it attached, until this leader grants leases.
    claims: Vec<pb::LeaseClaim>,
}

/// The number of leases by pod name and pusher id. A pod attaches once for each subscription.
#[derive(Default)]
struct PodLoads(BTreeMap<String, BTreeMap<u64, usize>>);

impl PodLoads {
    fn set(&mut self, pod: &str, id: u64, load: usize) {
        if load > 0 && !pod.is_empty() {
            self.0.entry(pod.to_owned()).or_default().insert(id, load);
        } else if let Some(loads) = self.0.get_mut(pod) {
            loads.remove(&id);
            if loads.is_empty() {
                self.0.remove(pod);
            }
        }
    }

    /// Describes a pusher for the lease table.
    fn candidate<'a>(&self, pushers: &'a BTreeMap<u64, Pusher>, id: u64) -> Option<Candidate<'a>> {
        let pusher = pushers.get(&id)?;
        // Pods in different namespaces can have the same name.
        let is_same_pod = |other: u64| {
            other != id
                && pushers
                    .get(&other)
                    .is_some_and(|it| it.caller == pusher.caller)
        };
        let loads = self.0.get(&pusher.hello.pod).into_iter().flatten();
        Some(Candidate {
            id,
            pod: &pusher.hello.pod,
            last_message_at: pusher.last_message_at,
            health: pusher.health,
            reports: &pusher.reports,
            load_elsewhere: loads
                .filter(|(id, _)| is_same_pod(**id))
                .map(|(_, load)| load)
                .sum(),
        })
    }
}

/// An attached pusher.
#[derive(Clone, Debug, PartialEq)]
pub struct Pusher {
    /// The authenticated identity of the pusher.
    pub caller: Caller,
    /// The pusher's description of itself.
    pub hello: pb::AttachHello,
    /// The uid of the object that declared the subscription at the last assignment.
    pub uid: String,
    /// The latest report for each cursor.
    pub reports: Arc<BTreeMap<String, pb::StreamReport>>,
    /// Whether the pusher's application responds.
    pub health: ApplicationHealth,
    /// The reason why appends through the pusher are failing, or an empty string.
    pub append_error: String,
    /// When the pusher last sent a message.
    pub last_message_at: Instant,
}

impl Pusher {
    pub(crate) fn is_silent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_message_at) > SILENCE_MAX
    }
}

/// A Pod whose call ended without a detach. Its application may be running, and behind.
#[derive(Clone, Debug)]
pub(crate) struct VanishedPod {
    pub(crate) name: String,
    pub(crate) caller: Caller,
    /// The uid of the object that declared the subscription.
    pub(crate) uid: String,
    pub(crate) at: Instant,
    /// Whether another Pod has been attached since, whose position may have replaced this one's.
    pub(crate) is_outlived: bool,
}

/// For each cursor of a subscription, the furthest position of a pusher that is gone, and when it
/// went. An entry counts for [`VANISHED_FOR`].
pub(crate) type DepartedPositions = BTreeMap<String, (pb::Position, Instant)>;

impl PusherRegistry {
    fn add_departed(&mut self, pusher: &Pusher) {
        let all = Arc::make_mut(
            self.departed
                .entry(pusher.hello.subscription.clone())
                .or_default(),
        );
        all.retain(|_, (_, at)| at.elapsed() <= VANISHED_FOR);
        for (cursor, report) in &*pusher.reports {
            let Some(new) = report.accepted else { continue };
            let is_furthest = all.get(cursor).map_or(all.len() < REPORTS_MAX, |(old, _)| {
                old.stream_id != new.stream_id || old.offset <= new.offset
            });
            if is_furthest {
                all.insert(cursor.clone(), (new, Instant::now()));
            }
        }
    }

    /// Remembers the Pod of a call that has broken, unless it has already attached again.
    fn add_vanished(&mut self, pusher: Pusher) {
        let Pusher {
            caller,
            hello: pb::AttachHello {
                subscription, pod, ..
            },
            uid,
            ..
        } = pusher;
        let calls = self
            .subscriptions
            .get(&subscription)
            .map(|group| group.calls.keys());
        let is_outlived = self
            .subscriptions
            .get(&subscription)
            .is_some_and(|it| !it.calls.is_empty());
        let is_attached = calls
            .into_iter()
            .flatten()
            .filter_map(|id| self.pushers.get(id))
            .any(|other| other.hello.pod == pod && other.caller.identity() == caller.identity());
        // A Pod without a name could not be recognised when it comes back.
        if is_attached || pod.is_empty() || self.leadership.is_none() {
            return;
        }
        let all = self.vanished.entry(subscription).or_default();
        if all.len() >= PUSHERS_PER_SUBSCRIPTION_MAX {
            all.remove(0);
        }
        all.push(VanishedPod {
            name: pod,
            caller,
            uid,
            at: Instant::now(),
            is_outlived,
        });
    }
}

/// The last positions that pushers of one subscription reported before they detached.
#[derive(Clone, Debug, Default)]
pub(crate) struct FinalReports {
    /// The uid of the object that declared the subscription.
    pub(crate) uid: String,
    /// For each cursor, the pusher that left last, and its report without any text.
    pub(crate) streams: BTreeMap<String, (Arc<Caller>, pb::StreamReport)>,
}

impl FinalReports {
    fn add(&mut self, pusher: &Pusher) {
        if self.uid != pusher.uid {
            *self = Self {
                uid: pusher.uid.clone(),
                streams: BTreeMap::new(),
            };
        }
        let caller = Arc::new(pusher.caller.clone());
        for (stream, report) in pusher
            .reports
            .iter()
            .filter(|(_, it)| it.accepted.is_some())
        {
            let mut report = pb::StreamReport {
                stream: String::new(),
                message: String::new(),
                ..*report
            };
            if let Some((_, earlier)) = self.streams.get(stream) {
                report.parked_records = report.parked_records.max(earlier.parked_records);
                report.parked_time_ms = report.parked_time_ms.max(earlier.parked_time_ms);
            }
            self.streams
                .insert(stream.clone(), (Arc::clone(&caller), report));
        }
        // There can only be more if the subscription has changed its streams or shards.
        if self.streams.len() > SUBSCRIPTION_STREAMS_MAX {
            self.streams
                .retain(|stream, _| pusher.reports.contains_key(stream));
        }
    }
}

/// A guard that keeps a pusher attached until it is dropped.
pub struct AttachGuard {
    attachments: Attachments,
    subscription: String,
    id: u64,
    changes: watch::Receiver<()>,
}

/// The leases that a pusher of an Exclusive subscription holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaseStatus {
    /// The pusher's lease on each cursor of the subscription, in the order of an assignment.
    pub(crate) leased: Vec<Option<Grant>>,
    /// When a timer may next change the leases.
    pub(crate) recheck_at: Option<Instant>,
}

impl Attachments {
    /// Registers a pusher.
    ///
    /// # Errors
    ///
    /// Fails if the subscription has reached its pusher limit.
    pub fn attach(
        &self,
        mut hello: pb::AttachHello,
        caller: Caller,
    ) -> Result<AttachGuard, TooManyPushers> {
        for text in [&mut hello.pod, &mut hello.version] {
            text.truncate(text.floor_char_boundary(NAME_BYTES_MAX));
        }
        let mut claims = std::mem::take(&mut hello.leases);
        claims.retain(|claim| claim.stream.len() <= STREAM_NAME_BYTES_MAX);
        claims.truncate(SUBSCRIPTION_STREAMS_MAX);
        claims.shrink_to_fit();
        let now = Instant::now();
        let mut registry = self.0.lock();
        let PusherRegistry {
            pushers,
            next_id,
            subscriptions,
            vanished,
            ..
        } = &mut *registry;
        // Drop subscriptions that have no pushers and whose leases have expired.
        subscriptions
            .retain(|_, group| !group.calls.is_empty() || group.leases.next_expiry(now).is_some());
        let group = subscriptions.entry(hello.subscription.clone()).or_default();
        if group.calls.len() >= PUSHERS_PER_SUBSCRIPTION_MAX {
            return Err(TooManyPushers);
        }
        if let Some(all) = vanished.get_mut(&hello.subscription) {
            all.retain(|it| it.name != hello.pod || it.caller.identity() != caller.identity());
            for pod in all {
                pod.is_outlived = true;
            }
        }
        let id = *next_id;
        *next_id += 1;
        let (sender, changes) = watch::channel(());
        group.calls.insert(
            id,
            AttachedCall {
                changes: sender,
                claims,
            },
        );
        group.leases.take_over(&hello.pod, id, now);
        let subscription = hello.subscription.clone();
        let health = ApplicationHealth::Unspecified;
        let uid = String::new();
        let reports = Arc::default();
        let append_error = String::new();
        let pusher = Pusher {
            caller,
            hello,
            uid,
            reports,
            health,
            append_error,
            last_message_at: now,
        };
        pushers.insert(id, pusher);
        Ok(AttachGuard {
            attachments: self.clone(),
            subscription,
            id,
            changes,
        })
    }

    /// Returns the currently attached pushers.
    #[cfg(test)]
    fn pushers(&self) -> Vec<Pusher> {
        self.0.lock().pushers.values().cloned().collect()
    }

    /// Returns the attached pushers, oldest first, and the final reports of each subscription.
    pub(crate) fn by_subscription(
        &self,
    ) -> (
        BTreeMap<String, Vec<Pusher>>,
        BTreeMap<String, Arc<FinalReports>>,
    ) {
        let registry = self.0.lock();
        let mut pushers: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for pusher in registry.pushers.values() {
            pushers
                .entry(pusher.hello.subscription.clone())
                .or_default()
                .push(pusher.clone());
        }
        (pushers, registry.final_reports.clone())
    }

    /// Returns the Pod that has vanished last from each subscription, preferably an outlived one, and
    /// forgets those that vanished more than [`VANISHED_FOR`] ago.
    pub(crate) fn vanished_pods(&self) -> BTreeMap<String, VanishedPod> {
        let vanished = &mut self.0.lock().vanished;
        vanished.retain(|_, all| {
            all.retain(|it| it.at.elapsed() <= VANISHED_FOR);
            !all.is_empty()
        });
        vanished
            .iter()
            .filter_map(|(name, all)| {
                Some((
                    name.clone(),
                    all.iter().max_by_key(|it| it.is_outlived)?.clone(),
                ))
            })
            .collect()
    }

    /// Returns the departed positions by subscription, and forgets those that have all expired.
    pub(crate) fn departed_positions(&self) -> BTreeMap<String, Arc<DepartedPositions>> {
        let departed = &mut self.0.lock().departed;
        departed.retain(|_, all| all.values().any(|(_, at)| at.elapsed() <= VANISHED_FOR));
        departed.clone()
    }

    /// Drops these final reports, unless another pusher has added to them since.
    pub(crate) fn forget_final_reports(&self, done: &BTreeMap<String, Arc<FinalReports>>) {
        let is_done =
            |name: &String, it: &_| done.get(name).is_some_and(|done| Arc::ptr_eq(done, it));
        self.0
            .lock()
            .final_reports
            .retain(|name, it| !is_done(name, it));
    }

    /// Sets the term in which this replica is the leader, if any. A change clears all leases.
    fn set_leader_term(&self, term: Option<u64>) {
        let mut registry = self.0.lock();
        if registry.leadership.map(|(term, _)| term) == term {
            return;
        }
        registry.leadership = term.map(|term| (term, Instant::now() + LEASE_DURATION));
        // Another leader may record newer positions.
        registry.final_reports.clear();
        registry.vanished.clear();
        registry.departed.clear();
        for group in registry.subscriptions.values_mut() {
            group.leases.clear();
            group.wake_all();
        }
    }

    /// Starts and ends the leases with each term that this replica leads. Never returns.
    ///
    /// If its own lease lapses, the calls end, so nothing is granted or renewed in that time.
    pub(crate) async fn follow_leadership(self, appender: AppenderHandle) {
        loop {
            let leadership = appender.wait_for_term().await;
            self.set_leader_term(Some(leadership.term));
            leadership.ended.cancelled().await;
            self.set_leader_term(None);
        }
    }
}

impl AttachGuard {
    /// Stores the pusher's reports for some of its streams.
    pub fn report(&self, report: pb::AttachReport) {
        let mut registry = self.attachments.0.lock();
        let Some(pusher) = registry.pushers.get_mut(&self.id) else {
            return;
        };
        pusher.last_message_at = Instant::now();
        pusher.health = report.health();
        truncate(&report.append_error, MESSAGE_BYTES_MAX).clone_into(&mut pusher.append_error);
        for mut stream in report.streams {
            stream
                .message
                .truncate(stream.message.floor_char_boundary(MESSAGE_BYTES_MAX));
            if stream.stream.len() > STREAM_NAME_BYTES_MAX {
                continue;
            }
            let cursor = cursor_name(&stream.stream, stream.shard);
            if pusher.reports.len() < REPORTS_MAX || pusher.reports.contains_key(&cursor) {
                Arc::make_mut(&mut pusher.reports).insert(cursor, stream);
            }
        }
    }

    /// Notes the object that declares the subscription, so that a later object of the same name does
    /// not inherit this pusher's final report.
    pub(crate) fn set_object(&self, uid: &str) {
        if let Some(pusher) = self.attachments.0.lock().pushers.get_mut(&self.id) {
            uid.clone_into(&mut pusher.uid);
        }
    }

    /// Returns the final reports of the subscription's earlier pushers that are not in the log yet.
    pub(crate) fn final_reports(&self) -> Option<Arc<FinalReports>> {
        self.attachments
            .0
            .lock()
            .final_reports
            .get(&self.subscription)
            .cloned()
    }

    /// Returns the encoded size of the stored reports.
    pub(crate) fn reports_bytes(&self) -> usize {
        let registry = self.attachments.0.lock();
        let reports = registry
            .pushers
            .get(&self.id)
            .map(|pusher| pusher.reports.values());
        reports
            .into_iter()
            .flatten()
            .map(pb::StreamReport::encoded_len)
            .sum()
    }

    /// Removes the reports of cursors that are no longer assigned, which would otherwise go stale.
    pub(crate) fn retain_reports(&self, is_assigned: impl Fn(&pb::StreamReport) -> bool) {
        if let Some(pusher) = self.attachments.0.lock().pushers.get_mut(&self.id) {
            Arc::make_mut(&mut pusher.reports).retain(|_, report| is_assigned(report));
        }
    }

    /// Watches the pusher's leases. Read them after this call to avoid missing a change.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.clone()
    }

    /// Updates the leases of an Exclusive subscription, and returns those of this pusher.
    pub(crate) fn leases(&self, subscription: &stored::Subscription) -> LeaseStatus {
        let (status, moves) = self.update_leases(subscription);
        for Move {
            stream,
            from,
            to,
            reason,
        } in moves
        {
            let subscription = self.subscription.as_str();
            tracing::info!(
                subscription, %stream,
                "moved the stream from pod {from:?} to {to:?}: {}", reason.text()
            );
        }
        status
    }

    fn update_leases(&self, subscription: &stored::Subscription) -> (LeaseStatus, Vec<Move>) {
        let mut registry = self.attachments.0.lock();
        let now = Instant::now();
        let PusherRegistry {
            pushers,
            subscriptions,
            pod_loads,
            leadership,
            ..
        } = &mut *registry;
        let pushers = &*pushers;
        let Some(group) = subscriptions.get_mut(&self.subscription) else {
            let leased = vec![None; subscription.cursors().count()];
            return (
                LeaseStatus {
                    leased,
                    recheck_at: None,
                },
                Vec::new(),
            );
        };
        let grants_from = leadership.map(|(_, from)| from);
        let may_grant = grants_from.is_some_and(|from| from <= now);
        if let Some(call) = group.calls.get_mut(&self.id)
            && let Some(pusher) = pod_loads.candidate(pushers, self.id)
        {
            // The claims are repeated, because the start of the term clears the table.
            group.leases.claim(&pusher, &call.claims, now);
            if may_grant {
                call.claims = Vec::new();
            }
        }
        let candidates: Vec<_> = group
            .calls
            .keys()
            .filter_map(|id| pod_loads.candidate(pushers, *id))
            .collect();
        let changes = group
            .leases
            .update(now, may_grant, subscription, &candidates);
        for Candidate { id, pod, .. } in candidates {
            pod_loads.set(pod, id, changes.loads.get(&id).copied().unwrap_or(0));
        }
        for call in changes.pushers.iter().filter_map(|id| group.calls.get(id)) {
            call.changes.send_replace(());
        }
        let leased = subscription.cursors().map(|(stream, shard)| {
            let grant = group
                .leases
                .held(&cursor_name(stream, shard.to_field()), self.id, now)?;
            // A claimed stream is only reserved until the previous leader's leases have expired.
            Some(if may_grant {
                grant
            } else {
                Grant {
                    until: now,
                    ..grant
                }
            })
        });
        let recheck_at = grants_from
            .filter(|_| !may_grant)
            .or_else(|| group.leases.next_expiry(now));
        (
            LeaseStatus {
                leased: leased.collect(),
                recheck_at,
            },
            changes.moves,
        )
    }

    /// Clears the leases of a subscription that is not Exclusive.
    pub(crate) fn clear_leases(&self) {
        let mut registry = self.attachments.0.lock();
        let PusherRegistry {
            pushers,
            subscriptions,
            pod_loads,
            ..
        } = &mut *registry;
        if let Some(pusher) = pushers.get(&self.id) {
            pod_loads.set(&pusher.hello.pod, self.id, 0);
        }
        let Some(group) = subscriptions.get_mut(&self.subscription) else {
            return;
        };
        group
            .calls
            .entry(self.id)
            .and_modify(|call| call.claims = Vec::new());
        if group.leases.clear() {
            group.wake_all();
        }
    }

    /// Releases the pusher's leases immediately after a graceful close.
    pub(crate) fn leave(self) {
        let mut registry = self.attachments.0.lock();
        let Some(group) = registry.subscriptions.get_mut(&self.subscription) else {
            return;
        };
        // Remove the pusher first, so that it gets no new leases before it is dropped.
        group.calls.remove(&self.id);
        if group.leases.release(self.id, Instant::now()) {
            group.wake_all();
        }
    }
}

/// Returns whether the report shows that the pusher cannot currently push its stream.
pub(crate) fn is_failure(report: &pb::StreamReport) -> bool {
    match report.state() {
        PushState::Retrying
        | PushState::HaltedStreamRecreated
        | PushState::HaltedEpochChanged
        | PushState::HaltedTrimmed
        | PushState::HaltedAheadOfStream
        | PushState::HaltedRecordsLost
        | PushState::HaltedShardMismatch
        | PushState::HaltedRejected => true,
        // A state that only a newer pusher knows may be a halt.
        PushState::Unspecified => report.state != i32::from(PushState::Unspecified),
        PushState::Asking
        | PushState::Pushing
        | PushState::Waiting
        | PushState::Paused
        | PushState::Standby => false,
    }
}

/// Detaches the pusher but leaves its leases to expire, because it may still be pushing.
impl Drop for AttachGuard {
    fn drop(&mut self) {
        let mut registry = self.attachments.0.lock();
        let pusher = registry.pushers.remove(&self.id);
        if let Some(pusher) = &pusher {
            registry.pod_loads.set(&pusher.hello.pod, self.id, 0);
            if registry.leadership.is_some() {
                registry.add_departed(pusher);
            }
        }
        // The positions of a silent pusher may be older than the remembered ones.
        if let Some(pusher) = &pusher
            && !pusher.is_silent(Instant::now())
            && registry.leadership.is_some()
        {
            let reports = registry
                .final_reports
                .entry(self.subscription.clone())
                .or_default();
            Arc::make_mut(reports).add(pusher);
        }
        let Some(group) = registry.subscriptions.get_mut(&self.subscription) else {
            return;
        };
        let has_left = group.calls.remove(&self.id).is_none();
        if group.calls.is_empty() && group.leases.next_expiry(Instant::now()).is_none() {
            registry.subscriptions.remove(&self.subscription);
        }
        if let Some(pusher) = pusher.filter(|_| !has_left) {
            registry.add_vanished(pusher);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[test]
    fn state_of_a_newer_pusher_counts_as_a_failure() {
        let report = |state| pb::StreamReport {
            state,
            ..Default::default()
        };
        assert_eq!(
            [0, 99].map(|state| is_failure(&report(state))),
            [false, true]
        );
    }

    #[test]
    fn long_message_is_truncated_at_a_char_boundary() {
        let attachments = Attachments::default();
        let attached = attachments
            .attach(pb::AttachHello::default(), Caller::Local)
            .unwrap();
        let message = format!("x{}", "ä".repeat(MESSAGE_BYTES_MAX));
        let append_error = message.clone();
        let report = pb::StreamReport {
            stream: "s".into(),
            message,
            ..Default::default()
        };
        attached.report(pb::AttachReport {
            streams: vec![report],
            append_error,
            ..Default::default()
        });
        let kept = &attachments.pushers()[0].reports["s"].message;
        assert_eq!(attachments.pushers()[0].append_error, *kept);
        assert_eq!(
            *kept,
            format!("x{}", "ä".repeat((MESSAGE_BYTES_MAX - 1) / 2))
        );
    }

    #[test]
    fn pusher_is_listed_while_it_is_attached() {
        let attachments = Attachments::default();
        let hello = pb::AttachHello {
            subscription: "s".into(),
            ..Default::default()
        };
        let attached = attachments.attach(hello.clone(), Caller::Local).unwrap();
        let report = pb::StreamReport {
            stream: "orders".into(),
            ..Default::default()
        };
        attached.report(pb::AttachReport {
            streams: vec![report.clone()],
            ..Default::default()
        });
        let uid = String::new();
        let reports = Arc::new([("orders".to_owned(), report)].into());
        let last_message_at = attachments.pushers()[0].last_message_at;
        let caller = Caller::Local;
        let health = ApplicationHealth::Unspecified;
        let append_error = String::new();
        let pusher = Pusher {
            caller,
            hello,
            uid,
            reports,
            health,
            append_error,
            last_message_at,
        };
        assert_eq!(attachments.pushers(), [pusher]);
        drop(attached);
        assert_eq!(attachments.pushers(), []);
    }

    #[test]
    fn pusher_limit_applies_per_subscription() {
        let attachments = Attachments::default();
        let attach = |subscription: &str| {
            let subscription = subscription.to_owned();
            let hello = pb::AttachHello {
                subscription,
                ..Default::default()
            };
            attachments.attach(hello, Caller::Local)
        };
        let mut all: Vec<AttachGuard> = (0..PUSHERS_PER_SUBSCRIPTION_MAX)
            .map(|_| attach("s").unwrap())
            .collect();
        assert_eq!(attach("s").map(drop), Err(TooManyPushers));
        assert_eq!(attach("another").map(drop), Ok(()));
        assert_eq!(attachments.pushers().len(), PUSHERS_PER_SUBSCRIPTION_MAX);
        all.pop();
        all.push(attach("s").unwrap());
        assert_eq!(attach("s").map(drop), Err(TooManyPushers));
        drop(all);
        let registry = attachments.0.lock();
        assert_eq!(
            (registry.pushers.len(), registry.subscriptions.len()),
            (0, 0),
            "no state may remain"
        );
    }

    fn attach_exclusive(attachments: &Attachments, pod: &str) -> AttachGuard {
        let subscription = "s".to_owned();
        let pod = pod.to_owned();
        let hello = pb::AttachHello {
            subscription,
            pod,
            ..Default::default()
        };
        attachments.attach(hello, Caller::Local).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn pod_vanishes_unless_it_leaves_or_comes_back() {
        let attachments = Attachments::default();
        attachments.set_leader_term(Some(1));
        let attach = |pod: &str| attach_exclusive(&attachments, pod);
        let vanished = || attachments.vanished_pods().remove("s").map(|it| it.name);
        attach("left").leave();
        drop(attach("restarted"));
        attach("restarted").leave();
        let old_call = attach("reconnected");
        let _new_call = attach("reconnected");
        drop(old_call);
        assert_eq!(vanished(), None);

        drop(attach("frozen"));
        advance(VANISHED_FOR).await;
        assert_eq!(vanished().as_deref(), Some("frozen"));
        advance(Duration::from_millis(1)).await;
        assert_eq!(vanished(), None);

        for number in 0..=PUSHERS_PER_SUBSCRIPTION_MAX {
            drop(attach(&number.to_string()));
        }
        assert_eq!(
            attachments.0.lock().vanished["s"].len(),
            PUSHERS_PER_SUBSCRIPTION_MAX
        );
    }

    #[tokio::test(start_paused = true)]
    async fn outlived_pod_and_furthest_position_are_remembered() {
        let attachments = Attachments::default();
        attachments.set_leader_term(Some(1));
        let attach = |pod: &str, offset: u64| {
            let attached = attach_exclusive(&attachments, pod);
            let accepted = Some(pb::Position {
                stream_id: 7,
                epoch: 0,
                offset,
            });
            let report = pb::StreamReport {
                stream: "a".into(),
                accepted,
                ..Default::default()
            };
            attached.report(pb::AttachReport {
                streams: vec![report],
                ..Default::default()
            });
            attached
        };
        let outlived = || {
            attachments
                .vanished_pods()
                .remove("s")
                .filter(|it| it.is_outlived)
                .map(|it| it.name)
        };
        let furthest = || {
            attachments
                .departed_positions()
                .get("s")
                .map(|it| it["a"].0.offset)
        };
        drop(attach("halted", 1));
        assert_eq!((outlived(), furthest()), (None, Some(1)));
        attach("healthy", 3).leave();
        drop(attach("last", 2));
        advance(VANISHED_FOR).await;
        assert_eq!(
            (outlived().as_deref(), furthest()),
            (Some("halted"), Some(3))
        );
        advance(Duration::from_millis(1)).await;
        assert_eq!((outlived(), furthest()), (None, None));
    }

    /// Returns which of the streams `a` and `b` each pusher holds.
    fn leased<const N: usize>(all: [&AttachGuard; N]) -> [[bool; 2]; N] {
        all.map(|one| {
            let leased = one.leases(&subscription("ab")).leased;
            [leased[0].is_some(), leased[1].is_some()]
        })
    }

    fn heartbeat(all: &[&AttachGuard]) {
        for one in all {
            one.report(pb::AttachReport::default());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_grants_no_leases_for_three_seconds() {
        let attachments = Attachments::default();
        let one = attach_exclusive(&attachments, "1");
        let other = attach_exclusive(&attachments, "2");
        assert_eq!(
            one.leases(&subscription("a")),
            LeaseStatus {
                leased: vec![None],
                recheck_at: None
            }
        );
        attachments.set_leader_term(Some(1));
        let from = Instant::now() + LEASE_DURATION;
        let nothing = LeaseStatus {
            leased: vec![None],
            recheck_at: Some(from),
        };
        assert_eq!(one.leases(&subscription("a")), nothing);
        advance(LEASE_DURATION - Duration::from_millis(1)).await;
        heartbeat(&[&one, &other]);
        assert_eq!(leased([&one, &other]), [[false; 2]; 2]);
        advance(Duration::from_millis(1)).await;
        assert_eq!(leased([&one, &other]), [[true, false], [false, true]]);

        // The same term keeps the leases. A new term or the loss of leadership clears them.
        attachments.set_leader_term(Some(1));
        assert_eq!(leased([&one, &other]), [[true, false], [false, true]]);
        for term in [None, Some(2)] {
            attachments.set_leader_term(term);
            assert_eq!(leased([&one, &other]), [[false; 2]; 2], "{term:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn standby_pushers_are_woken_when_a_lease_is_released() {
        let attachments = Attachments::default();
        attachments.set_leader_term(Some(1));
        advance(LEASE_DURATION).await;
        let one = attach_exclusive(&attachments, "1");
        let other = attach_exclusive(&attachments, "2");
        let mut changes = other.changes();
        one.leases(&subscription("ab"));
        assert_eq!(leased([&one, &other]), [[true, false], [false, true]]);
        changes.mark_unchanged();
        heartbeat(&[&one]);
        assert_eq!(leased([&one, &other]), [[true, false], [false, true]]);
        assert!(
            !changes.has_changed().unwrap(),
            "a renewal must not signal a change"
        );
        one.leave();
        assert!(changes.has_changed().unwrap());
        assert_eq!(leased([&other]), [[true; 2]]);
    }

    #[tokio::test(start_paused = true)]
    async fn disconnected_pusher_keeps_its_leases_until_they_expire() {
        let attachments = Attachments::default();
        attachments.set_leader_term(Some(1));
        advance(LEASE_DURATION).await;
        let one = attach_exclusive(&attachments, "1");
        assert_eq!(leased([&one]), [[true; 2]]);
        drop(one);
        advance(LEASE_DURATION / 2).await;
        let other = attach_exclusive(&attachments, "2");
        let status = other.leases(&subscription("a"));
        assert_eq!(
            status,
            LeaseStatus {
                leased: vec![None],
                recheck_at: Some(Instant::now() + LEASE_DURATION / 2)
            }
        );
        advance(LEASE_DURATION / 2).await;
        assert_eq!(leased([&other]), [[true; 2]]);

        // The same pod keeps its leases on a new connection.
        drop(other);
        let other = attach_exclusive(&attachments, "2");
        assert_eq!(leased([&other]), [[true; 2]]);
        // A subscription without pushers is dropped once its leases expire.
        drop(other);
        assert_eq!(attachments.0.lock().subscriptions.len(), 1);
        advance(LEASE_DURATION).await;
        attachments
            .attach(pb::AttachHello::default(), Caller::Local)
            .map(drop)
            .unwrap();
        assert_eq!(attachments.0.lock().subscriptions.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn leaving_exclusive_mode_clears_the_leases() {
        let attachments = Attachments::default();
        attachments.set_leader_term(Some(1));
        advance(LEASE_DURATION).await;
        let one = attach_exclusive(&attachments, "1");
        assert_eq!(leased([&one]), [[true; 2]]);
        let other = attach_exclusive(&attachments, "2");
        assert_eq!(leased([&other]), [[false; 2]]);
        one.clear_leases();
        assert_eq!(
            leased([&other]),
            [[false, true]],
            "the streams must be reassigned"
        );
    }

    /// Returns a subscription with one stream for each character.
    fn subscription(streams: &str) -> stored::Subscription {
        let streams = streams.chars().map(String::from).collect();
        stored::Subscription {
            streams,
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn claimed_stream_is_reserved_until_leases_are_granted() {
        let attachments = Attachments::default();
        let one = attach_exclusive(&attachments, "1");
        let failovers = Some(pb::Failovers {
            count: 1,
            failed_next_offset: 7,
        });
        let leases = vec![pb::LeaseClaim {
            stream: "a".into(),
            failovers,
            shard: None,
        }];
        let hello = pb::AttachHello {
            subscription: "s".into(),
            leases,
            ..Default::default()
        };
        let other = attachments.attach(hello, Caller::Local).unwrap();
        attachments.set_leader_term(Some(1));
        let leased = |pusher: &AttachGuard| pusher.leases(&subscription("a")).leased;
        for left in [Duration::ZERO, Duration::ZERO, LEASE_DURATION] {
            advance(LEASE_DURATION / 3).await;
            heartbeat(&[&one, &other]);
            assert_eq!(leased(&one), [None]);
            assert_eq!(
                leased(&other),
                [Some(Grant {
                    until: Instant::now() + left,
                    failovers
                })]
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn subscriptions_with_one_stream_spread_over_the_pods() {
        let attachments = Attachments::default();
        attachments.set_leader_term(Some(1));
        advance(LEASE_DURATION).await;
        // Each pusher is listed with its pod, and with whether it holds the stream.
        let mut all = Vec::new();
        let mut grants = 0;
        for (pod, expected) in [(0, [12, 0, 0]), (1, [6, 6, 0]), (2, [4, 4, 4])] {
            for number in 0..12 {
                let subscription = format!("s{number}");
                let name = format!("pod-{pod}");
                let hello = pb::AttachHello {
                    subscription,
                    pod: name,
                    ..Default::default()
                };
                all.push((
                    pod,
                    attachments.attach(hello, Caller::Local).unwrap(),
                    false,
                ));
            }
            for _ in 0..10 {
                advance(LEASE_DURATION / 3).await;
                for (_, pusher, holds) in &mut all {
                    let state = if *holds {
                        PushState::Waiting
                    } else {
                        PushState::Standby
                    };
                    let mut report = pb::StreamReport {
                        stream: "a".into(),
                        ..Default::default()
                    };
                    report.set_state(state);
                    let health = ApplicationHealth::Healthy.into();
                    pusher.report(pb::AttachReport {
                        streams: vec![report],
                        health,
                        ..Default::default()
                    });
                    let is_leased = pusher.leases(&subscription("a")).leased[0].is_some();
                    grants += usize::from(is_leased && !*holds);
                    *holds = is_leased;
                }
            }
            let load = |of: u8| {
                all.iter()
                    .filter(|(pod, _, holds)| *pod == of && *holds)
                    .count()
            };
            assert_eq!([0, 1, 2].map(load), expected);
        }
        assert!(grants <= 12 + 6 + 6, "{grants} grants");
        drop(all);
        assert_eq!(attachments.0.lock().pod_loads.0.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn shard_is_claimed_only_with_the_current_number() {
        let attachments = Attachments::default();
        let claim = |(index, count)| pb::LeaseClaim {
            stream: "a".into(),
            shard: Some(pb::Shard { index, count }),
            failovers: None,
        };
        let leases = [(0, 2), (2, 4), (7, 4)].map(claim).into();
        let hello = pb::AttachHello {
            subscription: "s".into(),
            leases,
            ..Default::default()
        };
        let pusher = attachments.attach(hello, Caller::Local).unwrap();
        attachments.set_leader_term(Some(1));
        let status = pusher.leases(&stored::Subscription {
            shards: 4,
            ..subscription("a")
        });
        let leased: Vec<_> = status.leased.iter().map(Option::is_some).collect();
        assert_eq!(leased, [false, false, true, false]);
    }
}
