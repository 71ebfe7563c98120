//! Tracks attached pushers, their reports and their leases. This state is kept in the leader's
//! memory and never written to the log.
//!
//! Safety comes from the application's offset check. Reports only show lag, and leases only avoid
//! duplicate work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prost::Message as _;
use pyramid_protocol::limits::{NAME_BYTES_MAX, STREAM_NAME_BYTES_MAX};
use pyramid_protocol::pb::v1::{self as pb, PushState};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::log::log_time::LogTime;
use crate::log::raft::Consensus;
use crate::member::rights::Caller;

/// The maximum number of stream reports that are kept per pusher.
const REPORTS_MAX: usize = 10_000;

/// The maximum length of the status message that is kept per stream report.
const MESSAGE_BYTES_MAX: usize = 1_000;

/// The maximum number of pushers that are attached to one subscription.
const PUSHERS_PER_SUBSCRIPTION_MAX: usize = 1_024;

/// The subscription has reached its pusher limit. The pusher should retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{PUSHERS_PER_SUBSCRIPTION_MAX} pushers are attached to this subscription, which is the most; attach again when one has gone"
)]
pub struct Full;

/// The registry of attached pushers.
#[derive(Clone, Default)]
pub struct Attachments(Arc<Mutex<Held>>);

#[derive(Default)]
struct Held {
    pushers: BTreeMap<u64, Pusher>,
    next_id: u64,
    /// The subscriptions that have a pusher or an unexpired lease.
    of_subscription: BTreeMap<String, Joined>,
    /// The term in which this replica is the leader, and the time from which it grants leases.
    leads: Option<(u64, Instant)>,
}

/// The pushers and leases of one subscription.
#[derive(Default)]
struct Joined {
    ids: BTreeSet<u64>,
    leases: Leases,
    /// Counts changes to the leases.
    changes: watch::Sender<u64>,
}

/// An attached pusher.
#[derive(Clone, Debug, PartialEq)]
pub struct Pusher {
    /// The authenticated identity of the pusher.
    pub caller: Caller,
    /// The pusher's description of itself.
    pub hello: pb::AttachHello,
    /// The latest report for each stream.
    pub reports: BTreeMap<String, pb::StreamReport>,
    /// Whether the pusher is retrying or halted on any stream.
    pub is_troubled: bool,
    /// When the pusher last sent a message.
    pub heard: Instant,
}

/// A guard that keeps a pusher attached until it is dropped.
pub struct Attached {
    attachments: Attachments,
    subscription: String,
    id: u64,
    changes: watch::Receiver<u64>,
}

/// The leases that a pusher of an Exclusive subscription holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Look {
    /// The expiry of the pusher's lease on each requested stream.
    pub(crate) leased: Vec<Option<Instant>>,
    /// When a timer may next change the leases.
    pub(crate) again: Option<Instant>,
}

impl Attachments {
    /// Registers a pusher.
    ///
    /// # Errors
    ///
    /// Fails if the subscription has reached its pusher limit.
    pub fn attach(&self, mut hello: pb::AttachHello, caller: Caller) -> Result<Attached, Full> {
        for text in [&mut hello.pod, &mut hello.version] {
            text.truncate(text.floor_char_boundary(NAME_BYTES_MAX));
        }
        let now = Instant::now();
        let mut held = self.held();
        let Held { pushers, next_id, of_subscription, leads: _ } = &mut *held;
        // Drop subscriptions that have no pushers and whose leases have expired.
        of_subscription.retain(|_, joined| {
            !joined.ids.is_empty() || joined.leases.next_end().is_some_and(|end| now < end)
        });
        let joined = of_subscription.entry(hello.subscription.clone()).or_default();
        if joined.ids.len() >= PUSHERS_PER_SUBSCRIPTION_MAX {
            return Err(Full);
        }
        let id = *next_id;
        *next_id += 1;
        joined.ids.insert(id);
        joined.leases.take_over(&hello.pod, id, now);
        let (subscription, changes) = (hello.subscription.clone(), joined.changes.subscribe());
        let reports = BTreeMap::new();
        pushers.insert(id, Pusher { caller, hello, reports, is_troubled: false, heard: now });
        Ok(Attached { attachments: self.clone(), subscription, id, changes })
    }

    /// Returns the currently attached pushers.
    #[must_use]
    pub fn pushers(&self) -> Vec<Pusher> {
        self.held().pushers.values().cloned().collect()
    }

    /// Sets the term in which this replica is the leader, if any. A change clears all leases.
    fn lead(&self, term: Option<u64>) {
        let mut held = self.held();
        if held.leads.map(|(term, _)| term) == term {
            return;
        }
        held.leads = term.map(|term| (term, Instant::now() + LEASE));
        for joined in held.of_subscription.values_mut() {
            joined.leases.clear();
            joined.changes.send_modify(|count| *count += 1);
        }
    }

    /// Tracks leadership changes until `shutdown`.
    pub(crate) async fn follow_terms(
        self,
        mut serving: watch::Receiver<Option<LogTime>>,
        consensus: Consensus,
        shutdown: CancellationToken,
    ) {
        loop {
            let leads = serving.borrow_and_update().is_some();
            self.lead(leads.then(|| consensus.term()));
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                changed = serving.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
            }
        }
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Attached {
    /// Stores the pusher's reports for some of its streams.
    pub fn report(&self, report: pb::AttachReport) {
        let mut held = self.attachments.held();
        let Some(pusher) = held.pushers.get_mut(&self.id) else { return };
        pusher.heard = Instant::now();
        for mut stream in report.streams {
            stream.message.truncate(stream.message.floor_char_boundary(MESSAGE_BYTES_MAX));
            if stream.stream.len() > STREAM_NAME_BYTES_MAX {
                continue;
            }
            if pusher.reports.len() < REPORTS_MAX || pusher.reports.contains_key(&stream.stream) {
                pusher.reports.insert(stream.stream.clone(), stream);
            }
        }
        pusher.is_troubled = pusher.reports.values().any(is_trouble);
    }

    /// Returns the encoded size of the stored reports.
    pub(crate) fn reports_bytes(&self) -> usize {
        let held = self.attachments.held();
        let reports = held.pushers.get(&self.id).map(|pusher| pusher.reports.values());
        reports.into_iter().flatten().map(pb::StreamReport::encoded_len).sum()
    }

    /// Removes the reports of streams that are no longer assigned, which would otherwise go stale.
    pub(crate) fn retain_reports(&self, is_assigned: impl Fn(&str) -> bool) {
        if let Some(pusher) = self.attachments.held().pushers.get_mut(&self.id) {
            pusher.reports.retain(|stream, _| is_assigned(stream));
            pusher.is_troubled = pusher.reports.values().any(is_trouble);
        }
    }

    /// Watches the leases of the subscription. Read them after this call to avoid missing a change.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.clone()
    }

    /// Updates the leases of an Exclusive subscription, and returns those of this pusher. `streams`
    /// must be sorted by name.
    pub(crate) fn leases(&self, streams: &[String]) -> Look {
        let now = Instant::now();
        let mut held = self.attachments.held();
        let Held { pushers, of_subscription, leads, next_id: _ } = &mut *held;
        let none = || Look { leased: vec![None; streams.len()], again: None };
        let Some(joined) = of_subscription.get_mut(&self.subscription) else { return none() };
        let candidates: Vec<_> = joined
            .ids
            .iter()
            .filter_map(|id| {
                let Pusher { is_troubled, heard, .. } = pushers.get(id)?;
                Some(Candidate { id: *id, heard: *heard, is_troubled: *is_troubled })
            })
            .collect();
        let grants_from = leads.map(|(_, from)| from);
        let grants = grants_from.is_some_and(|from| from <= now);
        let pod_of = |id| pushers.get(&id).map_or("", |pusher| pusher.hello.pod.as_str());
        if joined.leases.update(now, grants, streams, &candidates, pod_of) {
            joined.changes.send_modify(|count| *count += 1);
        }
        Look {
            leased: streams.iter().map(|stream| joined.leases.held(stream, self.id)).collect(),
            again: grants_from.filter(|_| !grants).or_else(|| joined.leases.next_end()),
        }
    }

    /// Clears the leases of a subscription that is not Exclusive.
    pub(crate) fn no_leases(&self) {
        let mut held = self.attachments.held();
        if let Some(joined) = held.of_subscription.get_mut(&self.subscription)
            && joined.leases.clear()
        {
            joined.changes.send_modify(|count| *count += 1);
        }
    }

    /// Releases the pusher's leases immediately after a graceful close.
    pub(crate) fn leave(self) {
        let mut held = self.attachments.held();
        let Some(joined) = held.of_subscription.get_mut(&self.subscription) else { return };
        // Remove the pusher first, so that it gets no new leases before it is dropped.
        joined.ids.remove(&self.id);
        if joined.leases.free(self.id) {
            joined.changes.send_modify(|count| *count += 1);
        }
    }
}

/// Returns whether the report shows that the pusher cannot currently push its stream.
fn is_trouble(report: &pb::StreamReport) -> bool {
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
impl Drop for Attached {
    fn drop(&mut self) {
        let mut held = self.attachments.held();
        held.pushers.remove(&self.id);
        let Some(joined) = held.of_subscription.get_mut(&self.subscription) else { return };
        joined.ids.remove(&self.id);
        if joined.ids.is_empty() && joined.leases.next_end().is_none() {
            held.of_subscription.remove(&self.subscription);
        }
    }
}


/// How long a lease lasts after its holder's last message. A new leader grants no leases for this
/// long, so that those of the previous leader expire first.
pub const LEASE: Duration = Duration::from_secs(3);

/// A pusher that is eligible for leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Candidate {
    /// Pushers that attached earlier have smaller ids.
    id: u64,
    heard: Instant,
    is_troubled: bool,
}

/// The leases of one Exclusive subscription, which assign each stream to one pusher.
///
/// A lease expires [`LEASE`] after its holder's last message, whatever the state of the connection.
/// A free stream goes to the pusher with the fewest leases, and ties go to the one that attached
/// first. Failing pushers come last. A held lease is never rebalanced, because the new holder has
/// not yet shown that its application responds.
///
/// Leases only avoid duplicate work. If clock skew or a late message makes two pushers push the
/// same stream, the application's offset check resolves the conflict.
#[derive(Debug, Default)]
struct Leases(BTreeMap<String, Lease>);

#[derive(Debug)]
struct Lease {
    holder: u64,
    /// The pod of the holder, or an empty string if it is unknown.
    pod: String,
    until: Instant,
}

impl Leases {
    /// Renews the leases of active pushers and expires the others. If `may_grant` is set, also
    /// grants the free streams. `candidates` must be sorted by id. Returns whether any lease
    /// expired or was granted.
    fn update<'a>(
        &mut self,
        now: Instant,
        grants: bool,
        streams: &[String],
        candidates: &[Candidate],
        pod_of: impl Fn(u64) -> &'a str,
    ) -> bool {
        let before = self.0.len();
        self.0.retain(|stream, lease| {
            let place = candidates.binary_search_by_key(&lease.holder, |candidate| candidate.id);
            if let Some(holder) = place.ok().and_then(|place| candidates.get(place)) {
                lease.until = holder.heard + LEASE;
            }
            now < lease.until && streams.binary_search(stream).is_ok()
        });
        let mut changed = self.0.len() != before;
        if !grants {
            return changed;
        }
        let mut loads: BTreeMap<u64, usize> = BTreeMap::new();
        for lease in self.0.values() {
            *loads.entry(lease.holder).or_default() += 1;
        }
        let mut able: Vec<_> = candidates
            .iter()
            .filter(|candidate| now < candidate.heard + LEASE)
            .map(|one| (one.is_troubled, loads.get(&one.id).copied().unwrap_or(0), one))
            .collect();
        for stream in streams {
            if self.0.contains_key(stream) {
                continue;
            }
            let first =
                able.iter_mut().min_by_key(|(troubled, load, one)| (*troubled, *load, one.id));
            let Some((_, load, one)) = first else { break };
            *load += 1;
            let lease =
                Lease { holder: one.id, pod: pod_of(one.id).to_owned(), until: one.heard + LEASE };
            self.0.insert(stream.clone(), lease);
            changed = true;
        }
        changed
    }

    /// Transfers the leases of a reconnecting pod to its new attachment. A pusher without a pod
    /// name is always treated as new.
    fn take_over(&mut self, pod: &str, id: u64, heard: Instant) {
        if pod.is_empty() {
            return;
        }
        for lease in self.0.values_mut().filter(|lease| lease.pod == pod) {
            lease.holder = id;
            lease.until = heard + LEASE;
        }
    }

    /// Releases all leases of `holder`, and returns whether there were any.
    fn free(&mut self, holder: u64) -> bool {
        let before = self.0.len();
        self.0.retain(|_, lease| lease.holder != holder);
        self.0.len() != before
    }

    /// Releases all leases, and returns whether there were any.
    fn clear(&mut self) -> bool {
        !std::mem::take(&mut self.0).is_empty()
    }

    /// Returns the expiry of the stream's lease if the pusher `by` holds it.
    fn held(&self, stream: &str, by: u64) -> Option<Instant> {
        self.0.get(stream).filter(|lease| lease.holder == by).map(|lease| lease.until)
    }

    /// Returns the earliest expiry of any lease.
    fn next_end(&self) -> Option<Instant> {
        self.0.values().map(|lease| lease.until).min()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[test]
    fn a_long_message_is_cut_at_a_character() {
        let attachments = Attachments::default();
        let attached = attachments.attach(pb::AttachHello::default(), Caller::Local).unwrap();
        let message = format!("x{}", "ä".repeat(MESSAGE_BYTES_MAX));
        let report = pb::StreamReport { stream: "s".into(), message, ..Default::default() };
        attached.report(pb::AttachReport { streams: vec![report] });
        let kept = &attachments.pushers()[0].reports["s"].message;
        assert_eq!(*kept, format!("x{}", "ä".repeat((MESSAGE_BYTES_MAX - 1) / 2)));
    }

    #[test]
    fn a_pusher_is_known_while_it_is_attached() {
        let attachments = Attachments::default();
        let hello = pb::AttachHello { subscription: "s".into(), ..Default::default() };
        let attached = attachments.attach(hello.clone(), Caller::Local).unwrap();
        let report = pb::StreamReport { stream: "orders".into(), ..Default::default() };
        attached.report(pb::AttachReport { streams: vec![report.clone()] });
        let reports = [("orders".to_owned(), report)].into();
        let heard = attachments.pushers()[0].heard;
        let caller = Caller::Local;
        let pusher = Pusher { caller, hello, reports, is_troubled: false, heard };
        assert_eq!(attachments.pushers(), [pusher]);
        drop(attached);
        assert_eq!(attachments.pushers(), []);
    }

    #[test]
    fn a_subscription_has_at_most_so_many_pushers_and_leaves_others_theirs() {
        let attachments = Attachments::default();
        let attach = |subscription: &str| {
            let subscription = subscription.to_owned();
            let hello = pb::AttachHello { subscription, ..Default::default() };
            attachments.attach(hello, Caller::Local)
        };
        let mut all: Vec<Attached> =
            (0..PUSHERS_PER_SUBSCRIPTION_MAX).map(|_| attach("s").unwrap()).collect();
        assert_eq!(attach("s").map(drop), Err(Full));
        assert_eq!(attach("another").map(drop), Ok(()));
        assert_eq!(attachments.pushers().len(), PUSHERS_PER_SUBSCRIPTION_MAX);
        all.pop();
        all.push(attach("s").unwrap());
        assert_eq!(attach("s").map(drop), Err(Full));
        drop(all);
        let held = attachments.0.lock().unwrap();
        assert_eq!((held.pushers.len(), held.of_subscription.len()), (0, 0), "nothing stays");
    }

    fn exclusive(attachments: &Attachments, pod: &str) -> Attached {
        let (subscription, pod) = ("s".to_owned(), pod.to_owned());
        let hello = pb::AttachHello { subscription, pod, ..Default::default() };
        attachments.attach(hello, Caller::Local).unwrap()
    }

    /// Returns which of the streams `a` and `b` each pusher holds.
    fn held<const N: usize>(all: [&Attached; N]) -> [[bool; 2]; N] {
        let streams = ["a".to_owned(), "b".to_owned()];
        all.map(|one| {
            let leased = one.leases(&streams).leased;
            [leased[0].is_some(), leased[1].is_some()]
        })
    }

    fn speaks(all: &[&Attached]) {
        for one in all {
            one.report(pb::AttachReport::default());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_grants_nothing_for_three_seconds() {
        let attachments = Attachments::default();
        let (one, other) = (exclusive(&attachments, "1"), exclusive(&attachments, "2"));
        assert_eq!(one.leases(&["a".to_owned()]), Look { leased: vec![None], again: None });
        attachments.lead(Some(1));
        let from = Instant::now() + LEASE;
        let nothing = Look { leased: vec![None], again: Some(from) };
        assert_eq!(one.leases(&["a".to_owned()]), nothing);
        advance(LEASE - Duration::from_millis(1)).await;
        speaks(&[&one, &other]);
        assert_eq!(held([&one, &other]), [[false; 2]; 2]);
        advance(Duration::from_millis(1)).await;
        assert_eq!(held([&one, &other]), [[true, false], [false, true]]);

        // The same term keeps the leases. A new term or the loss of leadership clears them.
        attachments.lead(Some(1));
        assert_eq!(held([&one, &other]), [[true, false], [false, true]]);
        for term in [None, Some(2)] {
            attachments.lead(term);
            assert_eq!(held([&one, &other]), [[false; 2]; 2], "{term:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn those_who_stand_by_are_woken_when_a_lease_is_free() {
        let attachments = Attachments::default();
        attachments.lead(Some(1));
        advance(LEASE).await;
        let (one, other) = (exclusive(&attachments, "1"), exclusive(&attachments, "2"));
        let mut changes = other.changes();
        one.leases(&["a".to_owned(), "b".to_owned()]);
        assert_eq!(held([&one, &other]), [[true, false], [false, true]]);
        changes.mark_unchanged();
        speaks(&[&one]);
        assert_eq!(held([&one, &other]), [[true, false], [false, true]]);
        assert!(!changes.has_changed().unwrap(), "a renewed lease is no news");
        one.leave();
        assert!(changes.has_changed().unwrap());
        assert_eq!(held([&other]), [[true; 2]]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pusher_that_breaks_off_keeps_its_leases_until_they_run_out() {
        let attachments = Attachments::default();
        attachments.lead(Some(1));
        advance(LEASE).await;
        let one = exclusive(&attachments, "1");
        assert_eq!(held([&one]), [[true; 2]]);
        drop(one);
        advance(LEASE / 2).await;
        let other = exclusive(&attachments, "2");
        let look = other.leases(&["a".to_owned()]);
        assert_eq!(look, Look { leased: vec![None], again: Some(Instant::now() + LEASE / 2) });
        advance(LEASE / 2).await;
        assert_eq!(held([&other]), [[true; 2]]);

        // The same pod keeps its leases on a new connection.
        drop(other);
        let other = exclusive(&attachments, "2");
        assert_eq!(held([&other]), [[true; 2]]);
        // A subscription without pushers is dropped once its leases expire.
        drop(other);
        assert_eq!(attachments.held().of_subscription.len(), 1);
        advance(LEASE).await;
        attachments.attach(pb::AttachHello::default(), Caller::Local).map(drop).unwrap();
        assert_eq!(attachments.held().of_subscription.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_subscription_that_is_not_exclusive_any_more_has_no_leases() {
        let attachments = Attachments::default();
        attachments.lead(Some(1));
        advance(LEASE).await;
        let one = exclusive(&attachments, "1");
        assert_eq!(held([&one]), [[true; 2]]);
        let other = exclusive(&attachments, "2");
        assert_eq!(held([&other]), [[false; 2]]);
        one.no_leases();
        assert_eq!(held([&other]), [[false, true]], "they are spread anew");
    }

    const SECOND: Duration = Duration::from_secs(1);

    fn streams(names: &str) -> Vec<String> {
        names.chars().map(String::from).collect()
    }

    /// Builds candidates from pairs of id and seconds between `begin` and the last message.
    fn heard(begin: Instant, all: &[(u64, u32)]) -> Vec<Candidate> {
        let candidate =
            |&(id, after)| Candidate { id, heard: begin + SECOND * after, is_troubled: false };
        all.iter().map(candidate).collect()
    }

    /// Formats each stream followed by the id of its holder.
    fn holders(leases: &Leases) -> String {
        leases.0.iter().map(|(stream, lease)| format!("{stream}{} ", lease.holder)).collect()
    }

    fn update(leases: &mut Leases, now: Instant, names: &str, all: &[Candidate]) -> (bool, String) {
        let changed = leases.update(now, true, &streams(names), all, |_| "");
        (changed, holders(leases))
    }

    #[test]
    fn the_first_one_gets_a_stream_and_keeps_it_while_it_is_heard() {
        let (begin, mut leases) = (Instant::now(), Leases::default());
        let all = heard(begin, &[(1, 0), (2, 0)]);
        assert_eq!(update(&mut leases, begin, "a", &all), (true, "a1 ".into()));
        let all = heard(begin, &[(1, 2), (2, 3)]);
        let later = begin + SECOND * 4;
        assert_eq!(update(&mut leases, later, "a", &all), (false, "a1 ".into()));
        assert_eq!(leases.held("a", 1), Some(begin + SECOND * 5));
        assert_eq!((leases.held("a", 2), leases.held("b", 1)), (None, None));
        assert_eq!(leases.next_end(), Some(begin + SECOND * 5));
    }

    #[test]
    fn who_is_quiet_for_three_seconds_loses_its_lease_to_one_who_is_not() {
        let (begin, mut leases) = (Instant::now(), Leases::default());
        update(&mut leases, begin, "a", &heard(begin, &[(1, 0)]));
        let all = heard(begin, &[(1, 0), (2, 2)]);
        let just_before = begin + LEASE - Duration::from_nanos(1);
        assert_eq!(update(&mut leases, just_before, "a", &all), (false, "a1 ".into()));
        assert_eq!(update(&mut leases, begin + LEASE, "a", &all), (true, "a2 ".into()));
        let all = heard(begin, &[(1, 4), (2, 4)]);
        let later = begin + SECOND * 5;
        assert_eq!(update(&mut leases, later, "a", &all), (false, "a2 ".into()), "it stays");
    }

    #[test]
    fn nobody_gets_what_one_who_has_gone_without_a_word_still_holds() {
        let (begin, mut leases) = (Instant::now(), Leases::default());
        update(&mut leases, begin, "a", &heard(begin, &[(1, 0)]));
        let all = heard(begin, &[(2, 2)]);
        assert_eq!(update(&mut leases, begin + SECOND * 2, "a", &all), (false, "a1 ".into()));
        assert_eq!(update(&mut leases, begin + SECOND * 3, "a", &all), (true, "a2 ".into()));
        // A released lease is available immediately.
        assert!(leases.free(2));
        assert!(!leases.free(2));
        let all = heard(begin, &[(3, 3)]);
        assert_eq!(update(&mut leases, begin + SECOND * 3, "a", &all), (true, "a3 ".into()));
    }

    #[test]
    fn free_streams_are_spread_and_held_ones_stay() {
        let (begin, mut leases) = (Instant::now(), Leases::default());
        let all = heard(begin, &[(1, 0), (2, 0), (3, 0)]);
        let told = update(&mut leases, begin, "abcde", &all);
        assert_eq!(told, (true, "a1 b2 c3 d1 e2 ".into()));
        leases.free(1);
        let all = heard(begin, &[(2, 0), (3, 0), (4, 0)]);
        let told = update(&mut leases, begin, "abcdef", &all);
        assert_eq!(told, (true, "a4 b2 c3 d3 e2 f4 ".into()));
        // A new pusher gets nothing while no stream is free.
        let all = heard(begin, &[(2, 0), (3, 0), (4, 0), (5, 0)]);
        assert!(!update(&mut leases, begin, "abcdef", &all).0);
        let told = update(&mut leases, begin, "bf", &all);
        assert_eq!(told, (true, "b2 f4 ".into()), "streams that left the subscription");
    }

    #[test]
    fn one_whose_application_gives_trouble_comes_last() {
        let (begin, mut leases) = (Instant::now(), Leases::default());
        let mut all = heard(begin, &[(1, 0), (2, 0)]);
        all[0].is_troubled = true;
        assert_eq!(update(&mut leases, begin, "ab", &all), (true, "a2 b2 ".into()));
        leases.free(2);
        assert_eq!(update(&mut leases, begin, "ab", &all[..1]), (true, "a1 b1 ".into()));
    }

    #[test]
    fn nothing_is_granted_while_leases_of_another_leader_may_be_held() {
        let (begin, mut leases) = (Instant::now(), Leases::default());
        let (names, all) = (streams("a"), heard(begin, &[(1, 0)]));
        assert!(!leases.update(begin, false, &names, &all, |_| ""));
        assert_eq!((holders(&leases), leases.next_end()), (String::new(), None));
        assert!(leases.update(begin, true, &names, &all, |_| ""));
        assert!(leases.clear());
        assert!(!leases.clear());
    }

    #[test]
    fn a_pod_that_comes_again_goes_on_with_its_leases() {
        let (begin, mut leases) = (Instant::now(), Leases::default());
        let pods = |id| if id == 1 { "pod-1" } else { "pod-2" };
        leases.update(begin, true, &streams("ab"), &heard(begin, &[(1, 0), (2, 0)]), pods);
        leases.take_over("pod-1", 3, begin + SECOND);
        leases.take_over("", 4, begin + SECOND);
        assert_eq!(holders(&leases), "a3 b2 ");
        assert_eq!(leases.held("a", 3), Some(begin + SECOND * 4));
    }
}
