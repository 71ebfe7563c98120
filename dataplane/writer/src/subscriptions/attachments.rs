//! Tracks attached pushers, their reports and their leases. This state is kept in the leader's
//! memory. Only the reported positions are also written to the log.
//!
//! Safety comes from the application's offset check. Reports only show lag, and leases only avoid
//! duplicate work.
//!
//! Each subscription has its own lock and its own task. The registry's lock is taken first, and never
//! for a report or a renewal.

mod group;
mod leader_age;
pub(crate) mod reports;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::limits::NAME_BYTES_MAX;
use pyramid_protocol::pb::stored::v1::Subscription;
use pyramid_protocol::pb::v1::{self as pb, ApplicationHealth};
use pyramid_runtime::text::truncate;
use pyramid_state::Ledger;
use pyramid_state::view::View;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use self::group::{AttachedCall, Group, expected_reports_bytes};
pub(crate) use self::group::{LeaseStatus, is_exclusive};
use self::reports::{DepartedPositions, FinalReports, PodKey, Pusher, VanishedPod};
use crate::log::appender::AppenderHandle;
use crate::memory::{MemoryAccount, MemoryReservation};
use crate::permissions::Caller;
use crate::pool::{Pool, ShareExhausted};
use crate::subscriptions::leases::{LEASE_DURATION, lease_duration};

type SharedGroup = Arc<Mutex<Group>>;

/// The registry of attached pushers.
#[derive(Clone, Default)]
pub struct Attachments {
    registry: Arc<Mutex<Registry>>,
    group_added: Arc<Notify>,
    /// The number of calls from each IP address. It counts the Pods, because one Pod could claim
    /// any number of names.
    sources: Arc<Mutex<Ledger<IpAddr>>>,
}

#[derive(Default)]
struct Registry {
    /// The subscriptions that have a pusher, or remember one.
    groups: BTreeMap<String, SharedGroup>,
    /// The groups that have no task yet.
    added: Vec<(String, SharedGroup)>,
    /// The number of leases of each attached Pod. A Pod attaches once for each subscription.
    pod_loads: BTreeMap<PodKey, Arc<AtomicUsize>>,
    leadership: Option<LeaderTerm>,
}

/// A term in which this replica is the leader.
#[derive(Clone, Copy)]
struct LeaderTerm {
    term: u64,
    started_at: Instant,
    /// The time at which the leases of earlier leaders have expired.
    grants_from: Instant,
}

/// The reports of present and former pushers, by subscription.
#[derive(Default)]
pub(crate) struct AttachmentsSnapshot {
    /// The attached pushers, oldest first.
    pub(crate) pushers: BTreeMap<String, Vec<Pusher>>,
    pub(crate) final_reports: BTreeMap<String, Arc<FinalReports>>,
    pub(crate) vanished: BTreeMap<String, VanishedPod>,
    pub(crate) departed: BTreeMap<String, Arc<DepartedPositions>>,
}

/// A guard that keeps a pusher attached until it is dropped.
pub(crate) struct AttachGuard {
    attachments: Attachments,
    group: SharedGroup,
    id: u64,
    pod: PodKey,
    changes: watch::Receiver<()>,
    account: MemoryAccount,
    /// Accounts for the call and its reports, at their largest so far.
    memory: MemoryReservation,
    _claims_memory: MemoryReservation,
}

impl Attachments {
    /// Registers a pusher, unless its tenant lacks the memory.
    pub(crate) fn attach(
        &self,
        hello: pb::AttachHello,
        caller: Caller,
        account: &MemoryAccount,
    ) -> Result<AttachGuard, ShareExhausted> {
        let claims = hello.leases;
        let names_bytes: usize = claims.iter().map(|it| it.stream.capacity()).sum();
        let claims_bytes = names_bytes + claims.capacity() * size_of::<pb::LeaseClaim>();
        let claims_memory = account.reserve(Pool::Attachments, claims_bytes)?;
        // The copies do not keep the allocations of the request.
        let hello = pb::AttachHello {
            subscription: hello.subscription,
            pod: truncate(&hello.pod, NAME_BYTES_MAX).to_owned(),
            version: truncate(&hello.version, NAME_BYTES_MAX).to_owned(),
            leases: Vec::new(),
        };
        let pod = Arc::new((caller.identity().to_owned(), hello.pod.clone()));
        let group = self.group(&hello.subscription);
        let pod_load = if hello.pod.is_empty() {
            Arc::default()
        } else {
            let loads = &mut self.registry.lock().pod_loads;
            Arc::clone(loads.entry(Arc::clone(&pod)).or_default())
        };
        let (sender, changes) = watch::channel(());
        let pusher = Pusher {
            caller,
            hello,
            uid: String::new(),
            reports: Arc::default(),
            health: ApplicationHealth::Unspecified,
            has_accepted_records: false,
            append_error: String::new(),
            probe_error: String::new(),
            last_message_at: Instant::now(),
        };
        let call = AttachedCall::new(pusher, Arc::clone(&pod), pod_load, claims, sender);
        let id = group.lock().attach(call);
        self.sources.lock().add(&account.source(), 1);
        Ok(AttachGuard {
            attachments: self.clone(),
            group,
            id,
            pod,
            changes,
            account: account.clone(),
            memory: account.track(Pool::Attachments, 0),
            _claims_memory: claims_memory,
        })
    }

    /// Returns the group of a subscription, which is created on first use.
    fn group(&self, subscription: &str) -> SharedGroup {
        let mut registry = self.registry.lock();
        if let Some(group) = registry.groups.get(subscription) {
            return Arc::clone(group);
        }
        let grants_from = registry.leadership.map(|it| it.grants_from);
        let group = Arc::new(Mutex::new(Group::new(grants_from, Instant::now())));
        let name = subscription.to_owned();
        registry.groups.insert(name.clone(), Arc::clone(&group));
        registry.added.push((name, Arc::clone(&group)));
        self.group_added.notify_one();
        group
    }

    /// Asks the attached pushers of a subscription to check their positions, unless they have a later ticket.
    pub(crate) fn request_check(&self, subscription: &str, ticket: pb::FlushTicket) {
        let group = self.registry.lock().groups.get(subscription).cloned();
        if let Some(group) = group {
            group.lock().check_ticket.send_if_modified(|latest| {
                let is_new = !latest.is_some_and(|it| it.covers(ticket));
                if is_new {
                    *latest = Some(ticket);
                }
                is_new
            });
        }
    }

    pub(crate) fn snapshot(&self) -> AttachmentsSnapshot {
        let groups = self.registry.lock().groups.clone();
        let mut snapshot = AttachmentsSnapshot::default();
        for (name, group) in groups {
            let mut group = group.lock();
            group.departures.expire(Instant::now());
            if !group.calls.is_empty() {
                let pushers = group.calls.values().map(|it| it.pusher.clone());
                snapshot.pushers.insert(name.clone(), pushers.collect());
            }
            if let Some(reports) = group.departures.final_reports.clone() {
                snapshot.final_reports.insert(name.clone(), reports);
            }
            if let Some(pod) = group.last_vanished() {
                snapshot.vanished.insert(name.clone(), pod);
            }
            let positions = &group.departures.positions;
            if !positions.is_empty() {
                snapshot.departed.insert(name, Arc::clone(positions));
            }
        }
        snapshot
    }

    /// Drops these final reports, unless another pusher has added to them since.
    pub(crate) fn forget_final_reports(&self, done: &BTreeMap<String, Arc<FinalReports>>) {
        for (name, done) in done {
            let group = self.registry.lock().groups.get(name).cloned();
            if let Some(group) = group {
                let reports = &mut group.lock().departures.final_reports;
                reports.take_if(|it| Arc::ptr_eq(done, it));
            }
        }
    }

    /// Sets the term in which this replica is the leader, if any. A change clears all leases, and
    /// none are granted for `delay`.
    fn set_leader_term(&self, term: Option<u64>, delay: Duration) {
        let mut registry = self.registry.lock();
        if registry.leadership.map(|it| it.term) == term {
            return;
        }
        let started_at = Instant::now();
        registry.leadership = term.map(|term| LeaderTerm {
            term,
            started_at,
            grants_from: started_at + delay,
        });
        let grants_from = registry.leadership.map(|it| it.grants_from);
        for group in registry.groups.values() {
            group.lock().change_term(grants_from);
        }
    }

    /// Starts and ends the leases with each term that this replica leads. Never returns.
    ///
    /// If its own lease lapses, the calls end, so nothing is granted or renewed in that time.
    pub(crate) async fn follow_leadership(self, appender: AppenderHandle, view: Arc<View>) {
        loop {
            let leadership = appender.wait_for_term().await;
            // All entries of earlier terms are applied. Without a subscription, no pusher has a lease.
            let may_have_leases = view.read(|state, _| state.subscriptions("").next().is_some());
            let delay = if may_have_leases {
                LEASE_DURATION
            } else {
                Duration::ZERO
            };
            self.set_leader_term(Some(leadership.term), delay);
            leadership.ended.cancelled().await;
            self.set_leader_term(None, Duration::ZERO);
        }
    }

    /// Runs a task for each subscription that has pushers. Never returns.
    pub(crate) async fn run_updates(self) {
        let mut tasks = JoinSet::new();
        loop {
            let added = std::mem::take(&mut self.registry.lock().added);
            for (name, group) in added {
                tasks.spawn(self.clone().update_group(name, group));
            }
            tokio::select! {
                biased;
                // A task fails only by panicking, which terminates the process.
                Some(_) = tasks.join_next() => {}
                () = self.group_added.notified() => {}
            }
        }
    }

    async fn update_group(self, name: String, group: SharedGroup) {
        let rescheduled = Arc::clone(&group.lock().rescheduled);
        loop {
            let update_at = group.lock().update_if_due(Instant::now());
            if self.remove_if_unused(&name, &group) {
                return;
            }
            timeout_at(update_at, rescheduled.notified()).await.ok();
        }
    }

    fn remove_if_unused(&self, name: &str, group: &SharedGroup) -> bool {
        let mut registry = self.registry.lock();
        // The registry and the task hold one reference each. A third one may be about to attach.
        let is_unused = Arc::strong_count(group) == 2 && group.lock().is_empty(Instant::now());
        is_unused && registry.groups.remove(name).is_some()
    }
}

impl AttachGuard {
    /// Notes the object that declares the subscription, so that a later object of the same name does
    /// not inherit this pusher's final report.
    pub(crate) fn set_object(&self, uid: &str) {
        if let Some(call) = self.group.lock().calls.get_mut(&self.id) {
            uid.clone_into(&mut call.pusher.uid);
        }
    }

    /// Sets the declaration behind the pusher's assignment, which was read when the log's next index
    /// was `index`. Fails if the tenant lacks the memory for its leases and reports.
    pub(crate) fn declare(
        &mut self,
        declared: &Arc<Subscription>,
        index: u64,
    ) -> Result<(), ShareExhausted> {
        self.charge(expected_reports_bytes(declared))?;
        let mut group = self.group.lock();
        let bytes = group.memory_bytes(declared);
        let memory = group
            .memory
            .get_or_insert_with(|| self.account.for_tenant(Pool::Attachments));
        memory.grow(bytes)?;
        group.declare(self.id, declared, index, Instant::now());
        Ok(())
    }

    /// Stores the pusher's reports for some of its streams. If the tenant lacks the memory for them,
    /// the call must end.
    pub(crate) fn report(&mut self, report: &pb::AttachReport) -> Result<(), ShareExhausted> {
        self.group.lock().report(self.id, report, Instant::now());
        self.charge(0)
    }

    fn charge(&mut self, reports_bytes_min: usize) -> Result<(), ShareExhausted> {
        let of_call = |call: &AttachedCall| call.memory_bytes(reports_bytes_min);
        let bytes = self.group.lock().calls.get(&self.id).map_or(0, of_call);
        self.memory.grow(bytes)
    }

    /// Returns the final reports of the subscription's earlier pushers that are not in the log yet.
    pub(crate) fn final_reports(&self) -> Option<Arc<FinalReports>> {
        self.group.lock().departures.final_reports.clone()
    }

    /// Subscribes to the tickets of [`Attachments::request_check`].
    pub(crate) fn check_tickets(&self) -> watch::Receiver<Option<pb::FlushTicket>> {
        self.group.lock().check_ticket.subscribe()
    }

    /// Returns the number of leases of the pusher's Pod in this subscription.
    pub(crate) fn lease_count(&self) -> usize {
        self.group.lock().lease_count(self.id)
    }

    /// Renews and returns the pusher's leases in an Exclusive subscription.
    pub(crate) fn renew(&mut self) -> LeaseStatus {
        let mut group = self.group.lock();
        let pods = self.attachments.sources.lock().iter().len();
        let status = group.renew(self.id, lease_duration(pods), Instant::now());
        self.changes.mark_unchanged();
        status
    }

    /// Waits until the last result of [`AttachGuard::renew`] is outdated. This method is cancel safe.
    pub(crate) async fn changed(&mut self) {
        // The sender exists as long as the guard.
        self.changes.changed().await.ok();
    }

    /// Releases the pusher's leases immediately after a graceful close.
    pub(crate) fn leave(self) {
        self.group.lock().detach(self.id, true, Instant::now());
    }
}

/// Detaches the pusher but leaves its leases to expire, because it may still be pushing.
impl Drop for AttachGuard {
    fn drop(&mut self) {
        self.group.lock().detach(self.id, false, Instant::now());
        self.attachments
            .sources
            .lock()
            .remove(&self.account.source(), 1);
        let loads = &mut self.attachments.registry.lock().pod_loads;
        if loads.get(&self.pod).map(Arc::strong_count) == Some(1) {
            loads.remove(&self.pod);
        }
    }
}
