//! Tracks attached pushers, their reports and their leases. This state is kept in the leader's
//! memory. Only the reported positions are also written to the log.
//!
//! Safety comes from the application's offset check. Reports only show lag, and leases only avoid
//! duplicate work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use pyramid_protocol::limits::{NAME_BYTES_MAX, STREAM_NAME_BYTES_MAX, SUBSCRIPTION_STREAMS_MAX};
use pyramid_protocol::pb::v1::{self as pb, PushState};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::log::appender::AppenderHandle;
use crate::member::permissions::Caller;

/// The maximum number of stream reports that are kept per pusher.
const REPORTS_MAX: usize = 10_000;

/// The maximum length of the status message that is kept per stream report.
const MESSAGE_BYTES_MAX: usize = 1_000;

/// The maximum number of pushers that are attached to one subscription.
const PUSHERS_PER_SUBSCRIPTION_MAX: usize = 1_024;

/// A pusher's reports are stale once it has sent nothing for this long. It reports every 10 s.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(25);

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
    /// The final reports by subscription, until their positions are in the log.
    final_reports: BTreeMap<String, Arc<FinalReports>>,
    /// The term in which this replica is the leader, and the time from which it grants leases.
    leadership: Option<(u64, Instant)>,
}

/// The pushers and leases of one subscription.
#[derive(Default)]
struct SubscriptionPushers {
    ids: BTreeSet<u64>,
    leases: LeaseTable,
    /// Signals changes to the leases.
    changes: watch::Sender<()>,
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
    /// The latest report for each stream.
    pub reports: Arc<BTreeMap<String, pb::StreamReport>>,
    /// Whether the pusher is retrying or halted on any stream.
    pub is_failing: bool,
    /// When the pusher last sent a message.
    pub last_message_at: Instant,
}

impl Pusher {
    pub(crate) fn is_silent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_message_at) > SILENCE_MAX
    }
}

/// The last positions that pushers of one subscription reported before they detached.
#[derive(Clone, Debug, Default)]
pub(crate) struct FinalReports {
    /// The uid of the object that declared the subscription.
    pub(crate) uid: String,
    /// For each stream, the pusher that left last, and its report without any text.
    pub(crate) streams: BTreeMap<String, (Arc<Caller>, pb::StreamReport)>,
}

impl FinalReports {
    fn add(&mut self, pusher: &Pusher) {
        if self.uid != pusher.uid {
            *self = Self { uid: pusher.uid.clone(), streams: BTreeMap::new() };
        }
        let caller = Arc::new(pusher.caller.clone());
        for (stream, report) in pusher.reports.iter().filter(|(_, it)| it.accepted.is_some()) {
            let report =
                pb::StreamReport { stream: String::new(), message: String::new(), ..*report };
            self.streams.insert(stream.clone(), (Arc::clone(&caller), report));
        }
        // There can only be more if the subscription has changed its streams.
        if self.streams.len() > SUBSCRIPTION_STREAMS_MAX {
            self.streams.retain(|stream, _| pusher.reports.contains_key(stream));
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
    /// The expiry of the pusher's lease on each requested stream.
    pub(crate) leased: Vec<Option<Instant>>,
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
        let now = Instant::now();
        let mut registry = self.0.lock();
        let PusherRegistry { pushers, next_id, subscriptions, .. } = &mut *registry;
        // Drop subscriptions that have no pushers and whose leases have expired.
        subscriptions.retain(|_, group| {
            !group.ids.is_empty() || group.leases.next_expiry().is_some_and(|end| now < end)
        });
        let group = subscriptions.entry(hello.subscription.clone()).or_default();
        if group.ids.len() >= PUSHERS_PER_SUBSCRIPTION_MAX {
            return Err(TooManyPushers);
        }
        let id = *next_id;
        *next_id += 1;
        group.ids.insert(id);
        group.leases.take_over(&hello.pod, id, now);
        let (subscription, changes) = (hello.subscription.clone(), group.changes.subscribe());
        let (uid, reports) = (String::new(), Arc::default());
        let pusher =
            Pusher { caller, hello, uid, reports, is_failing: false, last_message_at: now };
        pushers.insert(id, pusher);
        Ok(AttachGuard { attachments: self.clone(), subscription, id, changes })
    }

    /// Returns the currently attached pushers.
    #[must_use]
    pub fn pushers(&self) -> Vec<Pusher> {
        self.0.lock().pushers.values().cloned().collect()
    }

    /// Returns the attached pushers, oldest first, and the final reports of each subscription.
    pub(crate) fn by_subscription(
        &self,
    ) -> (BTreeMap<String, Vec<Pusher>>, BTreeMap<String, Arc<FinalReports>>) {
        let registry = self.0.lock();
        let mut pushers: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for pusher in registry.pushers.values() {
            pushers.entry(pusher.hello.subscription.clone()).or_default().push(pusher.clone());
        }
        (pushers, registry.final_reports.clone())
    }

    /// Drops these final reports, unless another pusher has added to them since.
    pub(crate) fn forget_final_reports(&self, done: &BTreeMap<String, Arc<FinalReports>>) {
        let is_done =
            |name: &String, it: &_| done.get(name).is_some_and(|done| Arc::ptr_eq(done, it));
        self.0.lock().final_reports.retain(|name, it| !is_done(name, it));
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
        for group in registry.subscriptions.values_mut() {
            group.leases.clear();
            group.changes.send_replace(());
        }
    }

    /// Starts and ends the leases with each period of leadership. Never returns.
    pub(crate) async fn follow_leadership(self, appender: AppenderHandle) {
        loop {
            let leadership = appender.wait_for_leadership().await;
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
        let Some(pusher) = registry.pushers.get_mut(&self.id) else { return };
        pusher.last_message_at = Instant::now();
        for mut stream in report.streams {
            stream.message.truncate(stream.message.floor_char_boundary(MESSAGE_BYTES_MAX));
            if stream.stream.len() > STREAM_NAME_BYTES_MAX {
                continue;
            }
            if pusher.reports.len() < REPORTS_MAX || pusher.reports.contains_key(&stream.stream) {
                Arc::make_mut(&mut pusher.reports).insert(stream.stream.clone(), stream);
            }
        }
        pusher.is_failing = pusher.reports.values().any(is_failure);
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
        self.attachments.0.lock().final_reports.get(&self.subscription).cloned()
    }

    /// Returns the encoded size of the stored reports.
    pub(crate) fn reports_bytes(&self) -> usize {
        let registry = self.attachments.0.lock();
        let reports = registry.pushers.get(&self.id).map(|pusher| pusher.reports.values());
        reports.into_iter().flatten().map(pb::StreamReport::encoded_len).sum()
    }

    /// Removes the reports of streams that are no longer assigned, which would otherwise go stale.
    pub(crate) fn retain_reports(&self, is_assigned: impl Fn(&str) -> bool) {
        if let Some(pusher) = self.attachments.0.lock().pushers.get_mut(&self.id) {
            Arc::make_mut(&mut pusher.reports).retain(|stream, _| is_assigned(stream));
            pusher.is_failing = pusher.reports.values().any(is_failure);
        }
    }

    /// Watches the leases of the subscription. Read them after this call to avoid missing a change.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.clone()
    }

    /// Updates the leases of an Exclusive subscription, and returns those of this pusher. `streams`
    /// must be sorted by name.
    pub(crate) fn leases(&self, streams: &[String]) -> LeaseStatus {
        let now = Instant::now();
        let mut registry = self.attachments.0.lock();
        let PusherRegistry { pushers, subscriptions, leadership, .. } = &mut *registry;
        let none = || LeaseStatus { leased: vec![None; streams.len()], recheck_at: None };
        let Some(group) = subscriptions.get_mut(&self.subscription) else { return none() };
        let candidates: Vec<_> = group
            .ids
            .iter()
            .filter_map(|id| {
                let Pusher { is_failing, last_message_at, .. } = pushers.get(id)?;
                Some(LeaseCandidate {
                    id: *id,
                    last_message_at: *last_message_at,
                    is_failing: *is_failing,
                })
            })
            .collect();
        let grants_from = leadership.map(|(_, from)| from);
        let may_grant = grants_from.is_some_and(|from| from <= now);
        let pod_of = |id| pushers.get(&id).map_or("", |pusher| pusher.hello.pod.as_str());
        if group.leases.update(now, may_grant, streams, &candidates, pod_of) {
            group.changes.send_replace(());
        }
        LeaseStatus {
            leased: streams.iter().map(|stream| group.leases.expiry(stream, self.id)).collect(),
            recheck_at: grants_from.filter(|_| !may_grant).or_else(|| group.leases.next_expiry()),
        }
    }

    /// Clears the leases of a subscription that is not Exclusive.
    pub(crate) fn clear_leases(&self) {
        let mut registry = self.attachments.0.lock();
        if let Some(group) = registry.subscriptions.get_mut(&self.subscription)
            && group.leases.clear()
        {
            group.changes.send_replace(());
        }
    }

    /// Releases the pusher's leases immediately after a graceful close.
    pub(crate) fn leave(self) {
        let mut registry = self.attachments.0.lock();
        let Some(group) = registry.subscriptions.get_mut(&self.subscription) else { return };
        // Remove the pusher first, so that it gets no new leases before it is dropped.
        group.ids.remove(&self.id);
        if group.leases.release(self.id) {
            group.changes.send_replace(());
        }
    }
}

/// Returns whether the report shows that the pusher cannot currently push its stream.
pub(crate) fn is_failure(report: &pb::StreamReport) -> bool {
    match report.state() {
        PushState::Retrying
        | PushState::HaltedStreamReplaced
        | PushState::HaltedEpochChanged
        | PushState::HaltedTrimmed
        | PushState::HaltedAheadOfStream
        | PushState::HaltedRejected => true,
        PushState::Unspecified
        | PushState::Asking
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
        // The positions of a silent pusher may be older than the remembered ones.
        if let Some(pusher) = registry.pushers.remove(&self.id)
            && !pusher.is_silent(Instant::now())
            && registry.leadership.is_some()
        {
            let reports = registry.final_reports.entry(self.subscription.clone()).or_default();
            Arc::make_mut(reports).add(&pusher);
        }
        let Some(group) = registry.subscriptions.get_mut(&self.subscription) else { return };
        group.ids.remove(&self.id);
        if group.ids.is_empty() && group.leases.next_expiry().is_none() {
            registry.subscriptions.remove(&self.subscription);
        }
    }
}

/// How long a lease lasts after its holder's last message. A new leader grants no leases for this
/// long, so that those of the previous leader expire first.
///
/// A leader that is cut off stops renewing leases when its Raft lease expires, and no other replica
/// can be elected before that. The pause cannot be shorter, because a leader may renew a lease
/// immediately before it transfers leadership.
pub const LEASE_DURATION: Duration = Duration::from_secs(3);

/// A pusher that is eligible for leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeaseCandidate {
    /// Pushers that attached earlier have smaller ids.
    id: u64,
    last_message_at: Instant,
    is_failing: bool,
}

/// The leases of one Exclusive subscription, which assign each stream to one pusher.
///
/// A lease expires [`LEASE_DURATION`] after its holder's last message, whatever the state of the connection.
/// A free stream goes to the pusher with the fewest leases, and ties go to the one that attached
/// first. Failing pushers come last. A held lease is never rebalanced, because the new holder has
/// not yet shown that its application responds.
///
/// Leases only avoid duplicate work. If clock skew or a late message makes two pushers push the
/// same stream, the application's offset check resolves the conflict.
#[derive(Debug, Default)]
struct LeaseTable(BTreeMap<String, Lease>);

#[derive(Debug)]
struct Lease {
    holder: u64,
    /// The pod of the holder, or an empty string if it is unknown.
    pod: String,
    until: Instant,
}

impl LeaseTable {
    /// Renews the leases of active pushers and expires the others. If `may_grant` is set, also
    /// grants the free streams. `candidates` must be sorted by id. Returns whether any lease
    /// expired or was granted.
    fn update<'a>(
        &mut self,
        now: Instant,
        may_grant: bool,
        streams: &[String],
        candidates: &[LeaseCandidate],
        pod_of: impl Fn(u64) -> &'a str,
    ) -> bool {
        let before = self.0.len();
        self.0.retain(|stream, lease| {
            let place = candidates.binary_search_by_key(&lease.holder, |candidate| candidate.id);
            if let Some(holder) = place.ok().and_then(|place| candidates.get(place)) {
                lease.until = holder.last_message_at + LEASE_DURATION;
            }
            now < lease.until && streams.binary_search(stream).is_ok()
        });
        let mut changed = self.0.len() != before;
        if !may_grant {
            return changed;
        }
        let mut loads: BTreeMap<u64, usize> = BTreeMap::new();
        for lease in self.0.values() {
            *loads.entry(lease.holder).or_default() += 1;
        }
        let mut eligible: Vec<_> = candidates
            .iter()
            .filter(|candidate| now < candidate.last_message_at + LEASE_DURATION)
            .map(|one| (one.is_failing, loads.get(&one.id).copied().unwrap_or(0), one))
            .collect();
        for stream in streams {
            if self.0.contains_key(stream) {
                continue;
            }
            let first =
                eligible.iter_mut().min_by_key(|(failing, load, one)| (*failing, *load, one.id));
            let Some((_, load, one)) = first else { break };
            *load += 1;
            let lease = Lease {
                holder: one.id,
                pod: pod_of(one.id).to_owned(),
                until: one.last_message_at + LEASE_DURATION,
            };
            self.0.insert(stream.clone(), lease);
            changed = true;
        }
        changed
    }

    /// Transfers the leases of a reconnecting pod to its new attachment. A pusher without a pod
    /// name is always treated as new.
    fn take_over(&mut self, pod: &str, id: u64, last_message_at: Instant) {
        if pod.is_empty() {
            return;
        }
        for lease in self.0.values_mut().filter(|lease| lease.pod == pod) {
            lease.holder = id;
            lease.until = last_message_at + LEASE_DURATION;
        }
    }

    /// Releases all leases of `holder`, and returns whether there were any.
    fn release(&mut self, holder: u64) -> bool {
        let before = self.0.len();
        self.0.retain(|_, lease| lease.holder != holder);
        self.0.len() != before
    }

    /// Releases all leases, and returns whether there were any.
    fn clear(&mut self) -> bool {
        !std::mem::take(&mut self.0).is_empty()
    }

    /// Returns the expiry of the stream's lease if the pusher `by` holds it.
    fn expiry(&self, stream: &str, by: u64) -> Option<Instant> {
        self.0.get(stream).filter(|lease| lease.holder == by).map(|lease| lease.until)
    }

    /// Returns the earliest expiry of any lease.
    fn next_expiry(&self) -> Option<Instant> {
        self.0.values().map(|lease| lease.until).min()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[test]
    fn long_message_is_truncated_at_a_char_boundary() {
        let attachments = Attachments::default();
        let attached = attachments.attach(pb::AttachHello::default(), Caller::Local).unwrap();
        let message = format!("x{}", "ä".repeat(MESSAGE_BYTES_MAX));
        let report = pb::StreamReport { stream: "s".into(), message, ..Default::default() };
        attached.report(pb::AttachReport { streams: vec![report] });
        let kept = &attachments.pushers()[0].reports["s"].message;
        assert_eq!(*kept, format!("x{}", "ä".repeat((MESSAGE_BYTES_MAX - 1) / 2)));
    }

    #[test]
    fn pusher_is_listed_while_it_is_attached() {
        let attachments = Attachments::default();
        let hello = pb::AttachHello { subscription: "s".into(), ..Default::default() };
        let attached = attachments.attach(hello.clone(), Caller::Local).unwrap();
        let report = pb::StreamReport { stream: "orders".into(), ..Default::default() };
        attached.report(pb::AttachReport { streams: vec![report.clone()] });
        let (uid, reports) = (String::new(), Arc::new([("orders".to_owned(), report)].into()));
        let last_message_at = attachments.pushers()[0].last_message_at;
        let caller = Caller::Local;
        let pusher = Pusher { caller, hello, uid, reports, is_failing: false, last_message_at };
        assert_eq!(attachments.pushers(), [pusher]);
        drop(attached);
        assert_eq!(attachments.pushers(), []);
    }

    #[test]
    fn pusher_limit_applies_per_subscription() {
        let attachments = Attachments::default();
        let attach = |subscription: &str| {
            let subscription = subscription.to_owned();
            let hello = pb::AttachHello { subscription, ..Default::default() };
            attachments.attach(hello, Caller::Local)
        };
        let mut all: Vec<AttachGuard> =
            (0..PUSHERS_PER_SUBSCRIPTION_MAX).map(|_| attach("s").unwrap()).collect();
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
        let (subscription, pod) = ("s".to_owned(), pod.to_owned());
        let hello = pb::AttachHello { subscription, pod, ..Default::default() };
        attachments.attach(hello, Caller::Local).unwrap()
    }

    /// Returns which of the streams `a` and `b` each pusher holds.
    fn leased<const N: usize>(all: [&AttachGuard; N]) -> [[bool; 2]; N] {
        let streams = ["a".to_owned(), "b".to_owned()];
        all.map(|one| {
            let leased = one.leases(&streams).leased;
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
        let (one, other) =
            (attach_exclusive(&attachments, "1"), attach_exclusive(&attachments, "2"));
        assert_eq!(
            one.leases(&["a".to_owned()]),
            LeaseStatus { leased: vec![None], recheck_at: None }
        );
        attachments.set_leader_term(Some(1));
        let from = Instant::now() + LEASE_DURATION;
        let nothing = LeaseStatus { leased: vec![None], recheck_at: Some(from) };
        assert_eq!(one.leases(&["a".to_owned()]), nothing);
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
        let (one, other) =
            (attach_exclusive(&attachments, "1"), attach_exclusive(&attachments, "2"));
        let mut changes = other.changes();
        one.leases(&["a".to_owned(), "b".to_owned()]);
        assert_eq!(leased([&one, &other]), [[true, false], [false, true]]);
        changes.mark_unchanged();
        heartbeat(&[&one]);
        assert_eq!(leased([&one, &other]), [[true, false], [false, true]]);
        assert!(!changes.has_changed().unwrap(), "a renewal must not signal a change");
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
        let status = other.leases(&["a".to_owned()]);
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
        attachments.attach(pb::AttachHello::default(), Caller::Local).map(drop).unwrap();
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
        assert_eq!(leased([&other]), [[false, true]], "the streams must be reassigned");
    }

    const SECOND: Duration = Duration::from_secs(1);

    fn streams(names: &str) -> Vec<String> {
        names.chars().map(String::from).collect()
    }

    /// Builds candidates from pairs of id and seconds between `start` and the last message.
    fn candidates(start: Instant, all: &[(u64, u32)]) -> Vec<LeaseCandidate> {
        let candidate = |&(id, after)| LeaseCandidate {
            id,
            last_message_at: start + SECOND * after,
            is_failing: false,
        };
        all.iter().map(candidate).collect()
    }

    /// Formats each stream followed by the id of its holder.
    fn holders(leases: &LeaseTable) -> String {
        leases.0.iter().map(|(stream, lease)| format!("{stream}{} ", lease.holder)).collect()
    }

    fn update(
        leases: &mut LeaseTable,
        now: Instant,
        names: &str,
        all: &[LeaseCandidate],
    ) -> (bool, String) {
        let changed = leases.update(now, true, &streams(names), all, |_| "");
        (changed, holders(leases))
    }

    #[test]
    fn first_pusher_keeps_its_lease_while_it_reports() {
        let (start, mut leases) = (Instant::now(), LeaseTable::default());
        let all = candidates(start, &[(1, 0), (2, 0)]);
        assert_eq!(update(&mut leases, start, "a", &all), (true, "a1 ".into()));
        let all = candidates(start, &[(1, 2), (2, 3)]);
        let later = start + SECOND * 4;
        assert_eq!(update(&mut leases, later, "a", &all), (false, "a1 ".into()));
        assert_eq!(leases.expiry("a", 1), Some(start + SECOND * 5));
        assert_eq!((leases.expiry("a", 2), leases.expiry("b", 1)), (None, None));
        assert_eq!(leases.next_expiry(), Some(start + SECOND * 5));
    }

    #[test]
    fn silent_pusher_loses_its_lease_after_three_seconds() {
        let (start, mut leases) = (Instant::now(), LeaseTable::default());
        update(&mut leases, start, "a", &candidates(start, &[(1, 0)]));
        let all = candidates(start, &[(1, 0), (2, 2)]);
        let just_before = start + LEASE_DURATION - Duration::from_nanos(1);
        assert_eq!(update(&mut leases, just_before, "a", &all), (false, "a1 ".into()));
        assert_eq!(update(&mut leases, start + LEASE_DURATION, "a", &all), (true, "a2 ".into()));
        let all = candidates(start, &[(1, 4), (2, 4)]);
        let later = start + SECOND * 5;
        assert_eq!(
            update(&mut leases, later, "a", &all),
            (false, "a2 ".into()),
            "the lease must not move back"
        );
    }

    #[test]
    fn lease_of_a_vanished_pusher_must_expire_first() {
        let (start, mut leases) = (Instant::now(), LeaseTable::default());
        update(&mut leases, start, "a", &candidates(start, &[(1, 0)]));
        let all = candidates(start, &[(2, 2)]);
        assert_eq!(update(&mut leases, start + SECOND * 2, "a", &all), (false, "a1 ".into()));
        assert_eq!(update(&mut leases, start + SECOND * 3, "a", &all), (true, "a2 ".into()));
        // A released lease is available immediately.
        assert!(leases.release(2));
        assert!(!leases.release(2));
        let all = candidates(start, &[(3, 3)]);
        assert_eq!(update(&mut leases, start + SECOND * 3, "a", &all), (true, "a3 ".into()));
    }

    #[test]
    fn free_streams_are_balanced_and_held_ones_do_not_move() {
        let (start, mut leases) = (Instant::now(), LeaseTable::default());
        let all = candidates(start, &[(1, 0), (2, 0), (3, 0)]);
        let result = update(&mut leases, start, "abcde", &all);
        assert_eq!(result, (true, "a1 b2 c3 d1 e2 ".into()));
        leases.release(1);
        let all = candidates(start, &[(2, 0), (3, 0), (4, 0)]);
        let result = update(&mut leases, start, "abcdef", &all);
        assert_eq!(result, (true, "a4 b2 c3 d3 e2 f4 ".into()));
        // A new pusher gets nothing while no stream is free.
        let all = candidates(start, &[(2, 0), (3, 0), (4, 0), (5, 0)]);
        assert!(!update(&mut leases, start, "abcdef", &all).0);
        let result = update(&mut leases, start, "bf", &all);
        assert_eq!(result, (true, "b2 f4 ".into()), "removed streams must lose their leases");
    }

    #[test]
    fn failing_pusher_is_chosen_last() {
        let (start, mut leases) = (Instant::now(), LeaseTable::default());
        let mut all = candidates(start, &[(1, 0), (2, 0)]);
        all[0].is_failing = true;
        assert_eq!(update(&mut leases, start, "ab", &all), (true, "a2 b2 ".into()));
        leases.release(2);
        assert_eq!(update(&mut leases, start, "ab", &all[..1]), (true, "a1 b1 ".into()));
    }

    #[test]
    fn no_grants_while_the_previous_leaders_leases_may_last() {
        let (start, mut leases) = (Instant::now(), LeaseTable::default());
        let (names, all) = (streams("a"), candidates(start, &[(1, 0)]));
        assert!(!leases.update(start, false, &names, &all, |_| ""));
        assert_eq!((holders(&leases), leases.next_expiry()), (String::new(), None));
        assert!(leases.update(start, true, &names, &all, |_| ""));
        assert!(leases.clear());
        assert!(!leases.clear());
    }

    #[test]
    fn reconnecting_pod_keeps_its_leases() {
        let (start, mut leases) = (Instant::now(), LeaseTable::default());
        let pods = |id| if id == 1 { "pod-1" } else { "pod-2" };
        leases.update(start, true, &streams("ab"), &candidates(start, &[(1, 0), (2, 0)]), pods);
        leases.take_over("pod-1", 3, start + SECOND);
        leases.take_over("", 4, start + SECOND);
        assert_eq!(holders(&leases), "a3 b2 ");
        assert_eq!(leases.expiry("a", 3), Some(start + SECOND * 4));
    }
}
