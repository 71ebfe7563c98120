//! What a pusher has reported, and what remains of that after its call has ended.
//!
//! Reports are kept by the name of their cursor: `orders`, or `orders#5/32` for a shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::stored::v1::Subscription;
use pyramid_protocol::pb::v1::{self as pb, ApplicationHealth, PushState};
use pyramid_protocol::shard::split_cursor_name;
use tokio::time::Instant;

use crate::permissions::Caller;

/// A pusher's reports are stale once it has sent nothing for this long. It reports every 10 s.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(25);

/// How long a Pod counts as unknown after its call has broken. A restart takes less, and the chart's
/// alert on an unknown lag takes longer.
pub(crate) const VANISHED_FOR: Duration = Duration::from_secs(180);

/// The number of vanished Pods that a subscription remembers. One suffices to make the lag unknown.
pub(super) const VANISHED_PODS_MAX: usize = 4_096;

/// The identity and the name of a Pod. Pods in different namespaces can have the same name.
pub(super) type PodKey = Arc<(String, String)>;

/// An attached pusher.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Pusher {
    /// The authenticated identity of the pusher.
    pub(crate) caller: Caller,
    /// The pusher's description of itself.
    pub(crate) hello: pb::AttachHello,
    /// The uid of the object that declared the subscription at the last assignment.
    pub(crate) uid: String,
    /// The latest report for each cursor.
    pub(crate) reports: Arc<BTreeMap<String, pb::StreamReport>>,
    /// Whether the pusher's application responds.
    pub(crate) health: ApplicationHealth,
    /// Whether that application has ever accepted a record from the pusher.
    pub(crate) has_accepted_records: bool,
    /// The reason why appends through the pusher are failing, or an empty string.
    pub(crate) append_error: String,
    /// Why the handler keeps the Pod from becoming ready, or empty.
    pub(crate) probe_error: String,
    /// When the pusher last sent a message.
    pub(crate) last_message_at: Instant,
}

impl Pusher {
    pub(crate) fn is_silent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_message_at) > SILENCE_MAX
    }
}

/// A Pod that is gone and may come back. Its application may be behind.
#[derive(Clone, Debug)]
pub(crate) struct VanishedPod {
    pub(crate) name: String,
    /// The uid of the object that declared the subscription.
    pub(crate) uid: String,
    /// Whether another Pod has been attached since, whose position may have replaced this one's.
    pub(crate) is_outlived: bool,
    /// Whether it has detached. That may be a scale-down, so only an erasure waits for it.
    pub(crate) has_left: bool,
}

/// For each cursor of a subscription, the furthest position of a pusher that is gone, and when it
/// went. An entry counts for [`VANISHED_FOR`].
pub(crate) type DepartedPositions = BTreeMap<String, (pb::Position, Instant)>;

/// The last positions that pushers of one subscription reported before they detached.
#[derive(Clone, Debug, Default)]
pub(crate) struct FinalReports {
    /// The uid of the object that declared the subscription.
    pub(crate) uid: String,
    /// For each cursor, the pusher that left last, and its report without any text.
    pub(crate) streams: BTreeMap<String, (Arc<Caller>, pb::StreamReport)>,
}

impl FinalReports {
    fn add(&mut self, uid: &str, caller: &Arc<Caller>, cursor: &str, report: &pb::StreamReport) {
        if self.uid != uid {
            uid.clone_into(&mut self.uid);
            self.streams.clear();
        }
        let mut report = pb::StreamReport {
            stream: String::new(),
            message: String::new(),
            ..*report
        };
        if let Some((_, earlier)) = self.streams.get(cursor) {
            report.parked_records = report.parked_records.max(earlier.parked_records);
            report.parked_time_ms = report.parked_time_ms.max(earlier.parked_time_ms);
        }
        self.streams
            .insert(cursor.to_owned(), (Arc::clone(caller), report));
    }
}

/// The last call of a [`VanishedPod`].
pub(super) struct EndedCall {
    pub(super) has_left: bool,
    pub(super) id: u64,
    pub(super) uid: String,
    pub(super) at: Instant,
    /// The id of the subscription's next call, or `None` if another pusher was attached.
    pub(super) next_id: Option<u64>,
}

/// What one subscription remembers of pushers that are gone. It only has positions in current
/// streams, so the declaration bounds its size.
#[derive(Default)]
pub(super) struct Departures {
    /// The final reports, until their positions are in the log.
    pub(super) final_reports: Option<Arc<FinalReports>>,
    pub(super) positions: Arc<DepartedPositions>,
    /// The Pods that have not come back. Those that detached count only in Broadcast mode.
    pub(super) vanished: BTreeMap<PodKey, EndedCall>,
}

impl Departures {
    pub(super) fn add_positions(&mut self, pusher: &Pusher, declared: &Subscription, now: Instant) {
        let caller = Arc::new(pusher.caller.clone());
        for (cursor, report) in &*pusher.reports {
            let Some(new) = report.accepted.filter(|_| has_stream(declared, cursor)) else {
                continue;
            };
            let is_furthest = self.positions.get(cursor).is_none_or(|(old, at)| {
                now > *at + VANISHED_FOR
                    || old.stream_id != new.stream_id
                    || old.offset <= new.offset
            });
            if is_furthest {
                Arc::make_mut(&mut self.positions).insert(cursor.clone(), (new, now));
            }
            // The positions of a silent pusher may be older than the remembered ones.
            if !pusher.is_silent(now) {
                let reports = Arc::make_mut(self.final_reports.get_or_insert_default());
                reports.add(&pusher.uid, &caller, cursor, report);
            }
        }
    }

    pub(super) fn add_vanished(&mut self, pod: PodKey, call: EndedCall) {
        if self.vanished.len() >= VANISHED_PODS_MAX {
            self.vanished.pop_first();
        }
        self.vanished.insert(pod, call);
    }

    /// Returns the Pod that has vanished last, preferably an outlived one that has not detached.
    pub(super) fn last_vanished(&self, next_id: u64) -> Option<VanishedPod> {
        let is_outlived = |call: &EndedCall| call.next_id != Some(next_id);
        let all = self.vanished.iter();
        let (pod, call) =
            all.max_by_key(|(_, it)| (is_outlived(it), !it.has_left, it.at, it.id))?;
        Some(VanishedPod {
            name: pod.1.clone(),
            uid: call.uid.clone(),
            is_outlived: is_outlived(call),
            has_left: call.has_left,
        })
    }

    /// Forgets the positions in streams that have left the subscription.
    pub(super) fn retain_streams(&mut self, declared: &Subscription) {
        Arc::make_mut(&mut self.positions).retain(|cursor, _| has_stream(declared, cursor));
        if let Some(reports) = &mut self.final_reports {
            let streams = &mut Arc::make_mut(reports).streams;
            streams.retain(|cursor, _| has_stream(declared, cursor));
        }
    }

    /// Forgets what is older than [`VANISHED_FOR`].
    pub(super) fn expire(&mut self, now: Instant) {
        self.vanished.retain(|_, it| now <= it.at + VANISHED_FOR);
        Arc::make_mut(&mut self.positions).retain(|_, (_, at)| now <= *at + VANISHED_FOR);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.final_reports.is_none() && self.positions.is_empty() && self.vanished.is_empty()
    }
}

fn has_stream(subscription: &Subscription, cursor: &str) -> bool {
    split_cursor_name(cursor).is_some_and(|(stream, _)| subscription.stream_index(stream).is_some())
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
        | PushState::HaltedAmbiguousStart
        | PushState::HaltedMixedConnections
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
