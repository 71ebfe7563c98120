//! [`StatusBoard`]: the shared status of all streams, for reports, metrics and the `Local` service.

pub(crate) mod append_health;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::pb::v1::{self as pb, PushState};
use pyramid_protocol::{Cursor, Offset, Position, StreamName};
use pyramid_runtime::millis;
use pyramid_telemetry::health::OutageTimer;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use crate::application::PushFailure;
use crate::fault_log::FaultLog;
use crate::status::append_health::AppendHealth;
use crate::subscribed_stream::SubscribedStream;

/// A stream that has work but makes no progress for this long is reported as `RETRYING`. This is
/// the default push timeout, so a slow application that meets it is not reported.
const STALL_TIME: Duration = Duration::from_secs(30);

/// Most applications start within this time, so earlier failures of their probes are not reported.
const START_TIME: Duration = Duration::from_secs(5);

/// The interval at which stalls are looked for, in order to log them.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The push status of one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PushStatus {
    /// The position that the application last stored, if known. For a shard, it is the later
    /// position up to which the stream has no record for the application.
    pub(crate) accepted: Option<Position>,
    /// The position in the application's database from which `accepted` was derived.
    pub(crate) stored: Option<Position>,
    /// The latest ticket after whose arrival the application has returned its position.
    pub(crate) checked_ticket: Option<pb::FlushTicket>,
    pub(crate) state: PushState,
    /// A human-readable explanation of the state. It may be empty.
    pub(crate) message: String,
    /// The message with the command that skips a record, if that record seems to cause the error.
    pub(crate) failing_record_message: Option<String>,
    /// The number of records in the latest non-empty push.
    pub(crate) push_records: u64,
    /// The last push that failed, if the application has accepted no record since then.
    pub(crate) failed_push: Option<FailedPush>,
    /// Whether the application has failed for so long that another Pod should be tried.
    pub(crate) keeps_failing: bool,
    pub(crate) stream_next: Offset,
    /// The append time of the record at `accepted`, or 0 if it has not been read.
    pub(crate) unaccepted_time_ms: u64,
    /// The number of records before `accepted` that were parked since the last accepted one.
    pub(crate) parked_in_a_row: u32,
    /// The hash of the retry token under which they were counted.
    pub(crate) retry_hash: u32,
    /// The total of parked records and the time of the last one, once this pusher has parked any.
    pub(crate) parked_records: u64,
    pub(crate) parked_time_ms: u64,
}

/// The number of records that a shard has parked, and the time of the last one.
#[derive(Clone, Copy, Default)]
pub(crate) struct ParkedTotal {
    pub(crate) records: u64,
    pub(crate) time_ms: u64,
}

/// A status with the times from which stalls are detected.
#[derive(Debug, Default)]
struct Entry {
    status: PushStatus,
    /// The time at which the stream entered `RETRYING`, while it is in that state.
    retrying_since: Option<Instant>,
    /// The start of the time in which the stream has had work, but `accepted` has not changed.
    busy_since: Option<Instant>,
    wait: WaitCause,
    /// When `wait` last changed.
    wait_since: Option<Instant>,
    /// The longest wait that has ended since `busy_since`, and its duration.
    longest_wait: Option<(WaitCause, Duration)>,
    /// When a push of the stream was last in flight.
    pushed_at: Option<Instant>,
    /// The board's version at the last change.
    version: u64,
}

impl Entry {
    /// Returns how long the current wait has kept the stream from its work.
    fn wait_duration(&self) -> Duration {
        let since = self.busy_since.and(self.busy_since.max(self.wait_since));
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns what a stalled stream waits for. After a long wait for something else, it may just
    /// have started a push. The earlier wait then remains the cause, until the push is slow too.
    fn stall_cause(&self) -> WaitCause {
        match (self.wait, self.longest_wait) {
            (WaitCause::Application, Some((earlier, duration)))
                if self.wait_duration() < duration.min(STALL_TIME) =>
            {
                earlier
            }
            (current, _) => current,
        }
    }
}

/// What a stream's worker is waiting for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WaitCause {
    #[default]
    Writer,
    Memory,
    PushSlot,
    /// The read waits for slower shards of the stream.
    Shards,
    Application,
}

impl WaitCause {
    /// Returns whether the stream waits for its turn behind others.
    fn is_queued(self) -> bool {
        matches!(self, Self::Memory | Self::PushSlot | Self::Shards)
    }

    fn stall_message(self) -> &'static str {
        match self {
            Self::Writer => "no progress: waiting for the Writer or the object store",
            Self::Memory => "no progress: waiting for memory that other streams use",
            Self::PushSlot => "no progress: waiting for slow pushes of other streams",
            Self::Shards => "no progress: waiting for slower shards of the stream",
            Self::Application => "no progress: waiting for the application to respond to a push",
        }
    }
}

/// The reason why a push is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryCause {
    /// The push got no response.
    Push(PushFailure),
    NotReady,
    /// The response violates the protocol, or accepts nothing.
    Invalid,
    /// The application has accepted the push, but has not stored its position.
    NotStored,
    /// The copy of a rejected record could not be appended, or is not archived in time.
    Parking,
    /// The Writer has not read or stored the position of an at-least-once subscription.
    Writer,
}

impl RetryCause {
    /// Returns whether the application is at fault. Otherwise, another Pod would not help.
    pub(crate) fn is_application(self) -> bool {
        !matches!(self, Self::Parking | Self::Writer)
    }
}

/// A push that failed, other than a position check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FailedPush {
    /// The offset of its first record.
    pub(crate) first_offset: Offset,
    pub(crate) cause: RetryCause,
    /// The error, prefixed with the offsets of the records.
    pub(crate) error: String,
    /// Whether the application returned an error for a single record, timed out on it, or closed
    /// the connection on it again.
    pub(crate) record_fails: bool,
}

impl FailedPush {
    /// Combines this failure with a later `error`. The later error does not mention the records,
    /// but they may be its cause: an application that crashes on a record is unreachable
    /// afterwards.
    pub(crate) fn chain_error(&self, error: &str) -> String {
        if self.error.ends_with(error) {
            self.error.clone()
        } else {
            format!("{}; since then: {error}", self.error)
        }
    }
}

/// The report on one stream or shard, with what only this pusher shows.
#[derive(Debug)]
pub(crate) struct ReportedStream {
    pub(crate) subscription: String,
    pub(crate) report: pb::StreamReport,
    pub(crate) stream_next_offset: u64,
}

impl From<ReportedStream> for pb::StreamStatus {
    fn from(reported: ReportedStream) -> Self {
        let ReportedStream {
            subscription,
            report,
            stream_next_offset,
        } = reported;
        let pb::StreamReport {
            stream,
            shard,
            accepted,
            state,
            message,
            ..
        } = report;
        Self {
            subscription,
            stream,
            shard,
            accepted,
            state,
            message,
            stream_next_offset,
        }
    }
}

/// The status board that all tasks of a pusher share. Clones are cheap.
#[derive(Clone, Debug)]
pub(crate) struct StatusBoard(Arc<BoardInner>);

#[derive(Debug)]
struct BoardInner {
    statuses: Mutex<BTreeMap<SubscribedStream, Entry>>,
    /// A counter that increases with every status change.
    version: watch::Sender<u64>,
    /// The attachment state of each subscription. The set of subscriptions is fixed.
    links: BTreeMap<Arc<str>, AttachmentState>,
    /// The streams that have caught up at least once.
    caught_up: Mutex<BTreeSet<SubscribedStream>>,
    appends: AppendHealth,
    started_at: Instant,
}

impl StatusBoard {
    /// Creates a board for these subscriptions.
    pub(crate) fn new(subscriptions: impl IntoIterator<Item = Arc<str>>) -> Self {
        let links = subscriptions
            .into_iter()
            .map(|name| (name, AttachmentState::default()))
            .collect();
        Self(Arc::new(BoardInner {
            statuses: Mutex::default(),
            version: watch::Sender::new(0),
            links,
            caught_up: Mutex::default(),
            appends: AppendHealth::default(),
            started_at: Instant::now(),
        }))
    }

    /// Returns the state of the application's appends.
    pub(crate) fn appends(&self) -> &AppendHealth {
        &self.0.appends
    }

    /// Returns why a handler keeps its Pod from becoming ready, if it does.
    pub(crate) fn probe_error(&self, subscription: &str) -> Option<&'static str> {
        let link = self.0.links.get(subscription)?;
        let error = (*link.first_probe.lock())?.err();
        error.filter(|_| self.0.started_at.elapsed() >= START_TIME)
    }

    /// Updates the status of a stream, adding it if necessary.
    pub(crate) fn update(&self, key: &SubscribedStream, change: impl FnOnce(&mut PushStatus)) {
        let mut statuses = self.0.statuses.lock();
        let entry = statuses.entry(key.clone()).or_default();
        let before = entry.status.clone();
        change(&mut entry.status);
        if entry.status == before {
            return;
        }
        let now = Instant::now();
        if entry.status.accepted != before.accepted {
            entry.busy_since = None;
            if let Some(link) = self.0.links.get(&key.subscription) {
                *link.progress_at.lock() = Some(now);
            }
        }
        let state = entry.status.state;
        let is_retrying = state == PushState::Retrying;
        let is_busy = is_retrying || matches!(state, PushState::Asking | PushState::Pushing);
        entry.retrying_since = is_retrying.then(|| entry.retrying_since.unwrap_or(now));
        if entry.busy_since.is_none() {
            entry.longest_wait = None;
        }
        entry.busy_since = is_busy.then(|| entry.busy_since.unwrap_or(now));
        // Update the version under the lock, so that a reader that sees it also sees the change.
        self.0.version.send_modify(|version| {
            *version += 1;
            entry.version = *version;
        });
    }

    /// Records the cause to report if the stream stalls. This is not a change of its status.
    pub(crate) fn set_wait(&self, key: &SubscribedStream, wait: WaitCause) {
        let mut statuses = self.0.statuses.lock();
        let Some(entry) = statuses.get_mut(key).filter(|entry| entry.wait != wait) else {
            return;
        };
        let now = Instant::now();
        if entry.wait == WaitCause::Application {
            entry.pushed_at = Some(now);
        }
        if entry.wait == WaitCause::Shards {
            // This wait can be long, and must not make the next step look stalled.
            entry.busy_since = entry.busy_since.and(Some(now));
            entry.longest_wait = None;
        }
        let duration = entry.wait_duration();
        if entry
            .longest_wait
            .is_none_or(|(_, longest)| duration > longest)
        {
            entry.longest_wait = Some((entry.wait, duration));
        }
        entry.wait = wait;
        entry.wait_since = Some(now);
    }

    /// Logs stalled streams and appends, which no event announces. Never returns.
    pub(crate) async fn log_stalls(self) {
        let faults = FaultLog::default();
        loop {
            sleep(STALL_CHECK_INTERVAL).await;
            self.appends().log();
            for ((subscription, message), stream) in self.stalls() {
                if faults.admit(&format!("{subscription} {message}"), Instant::now()) {
                    tracing::warn!(%stream, subscription = &*subscription, "{message}");
                }
            }
        }
    }

    /// Returns the time without progress if the stream is stalled, and no error explains it. A
    /// stream that waits for its turn is not stalled while others of its subscription progress.
    fn stalled_for(&self, key: &SubscribedStream, entry: &Entry) -> Option<Duration> {
        let mut since = entry.busy_since?;
        if entry.status.state == PushState::Retrying {
            // A stream that is retrying has an error that explains its delay. It is stalled only if
            // it waits in a queue, and so cannot try again.
            let is_queued = entry.wait.is_queued();
            since = since.max(entry.pushed_at.filter(|_| is_queued)?);
        }
        if entry.wait.is_queued()
            && let Some(progress_at) = *self.0.links.get(&key.subscription)?.progress_at.lock()
        {
            since = since.max(progress_at);
        }
        Some(since.elapsed()).filter(|stalled_for| *stalled_for >= STALL_TIME)
    }

    /// Returns one stalled stream for each subscription and cause.
    fn stalls(&self) -> BTreeMap<(Arc<str>, &'static str), Cursor> {
        self.0
            .statuses
            .lock()
            .iter()
            .filter(|(key, entry)| self.stalled_for(key, entry).is_some())
            .map(|(key, entry)| {
                (
                    (
                        Arc::clone(&key.subscription),
                        entry.stall_cause().stall_message(),
                    ),
                    key.cursor.clone(),
                )
            })
            .collect()
    }

    pub(crate) fn remove(&self, key: &SubscribedStream) {
        self.0.statuses.lock().remove(key);
        self.0.version.send_modify(|version| *version += 1);
    }

    /// Subscribes to changes.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.0.version.subscribe()
    }

    /// Returns the reports for a subscription's streams that changed after `version`, and the
    /// current version.
    pub(crate) fn reports(&self, subscription: &str, version: u64) -> (Vec<pb::StreamReport>, u64) {
        let statuses = self.0.statuses.lock();
        let reports = statuses
            .iter()
            .filter(|(key, entry)| &*key.subscription == subscription && entry.version > version)
            .map(|(key, entry)| report(key, entry, self.stalled_for(key, entry)))
            .collect();
        (reports, *self.0.version.borrow())
    }

    /// Requests that a subscription's changes are reported without the usual delay.
    pub(crate) fn request_report(&self, subscription: &str) {
        if let Some(link) = self.0.links.get(subscription) {
            link.report_requests.notify_one();
        }
    }

    /// Waits for [`StatusBoard::request_report`]. This method is cancel safe.
    pub(crate) async fn wait_for_report_request(&self, subscription: &str) {
        match self.0.links.get(subscription) {
            Some(link) => link.report_requests.notified().await,
            None => std::future::pending().await,
        }
    }

    /// Returns the count of unexpected positions in a subscription's database. Each increase makes
    /// all of its streams check their positions.
    pub(crate) fn mismatches(&self, subscription: &str) -> watch::Sender<u64> {
        let link = self.0.links.get(subscription);
        link.map(|link| link.mismatches.clone()).unwrap_or_default()
    }

    /// Makes all streams of a subscription check their positions now.
    pub(crate) fn check_all(&self, subscription: &str) {
        self.mismatches(subscription)
            .send_modify(|count| *count += 1);
    }

    /// Returns the status of all streams.
    pub(crate) fn all(&self) -> Vec<ReportedStream> {
        self.0
            .statuses
            .lock()
            .iter()
            .map(|(key, entry)| ReportedStream {
                subscription: key.subscription.to_string(),
                report: report(key, entry, self.stalled_for(key, entry)),
                stream_next_offset: entry.status.stream_next.get(),
            })
            .collect()
    }

    /// Returns the last failed push of each stream that has had no record accepted since.
    pub(crate) fn failed_pushes(&self) -> Vec<(SubscribedStream, FailedPush)> {
        self.0
            .statuses
            .lock()
            .iter()
            .filter_map(|(key, entry)| Some((key.clone(), entry.status.failed_push.clone()?)))
            .collect()
    }

    /// Returns the status of each cursor of a stream, in every subscription that includes it.
    pub(crate) fn statuses_of(&self, stream: &str) -> Vec<(SubscribedStream, PushStatus)> {
        self.0
            .statuses
            .lock()
            .iter()
            .filter(|(key, _)| key.cursor.stream.as_str() == stream)
            .map(|(key, entry)| (key.clone(), entry.status.clone()))
            .collect()
    }

    /// Returns the position that a cursor reports, if it is on the board.
    pub(crate) fn accepted(&self, key: &SubscribedStream) -> Option<Position> {
        self.0.statuses.lock().get(key)?.status.accepted
    }

    /// Returns one of the streams that are assigned to a subscription.
    pub(crate) fn first_stream(&self, subscription: &str) -> Option<StreamName> {
        let statuses = self.0.statuses.lock();
        let key = statuses.keys().find(|it| &*it.subscription == subscription);
        key.map(|it| it.cursor.stream.clone())
    }

    /// Records that the handler of a subscription has passed its first probe, or why it has not.
    pub(crate) fn set_first_probe(&self, subscription: &str, result: FirstProbeResult) {
        if let Some(link) = self.0.links.get(subscription) {
            *link.first_probe.lock() = Some(result);
        }
    }

    /// Returns the latest end of a stream that any worker has seen.
    pub(crate) fn stream_next(&self, stream: &StreamName) -> Offset {
        let statuses = self.0.statuses.lock();
        let of_stream = statuses
            .iter()
            .filter(|(key, _)| key.cursor.stream == *stream);
        of_stream
            .map(|(_, entry)| entry.status.stream_next)
            .max()
            .unwrap_or_default()
    }

    /// Records whether, and with which message, the Writer has refused to attach a subscription
    /// because it is full.
    pub(crate) fn set_limit_error(&self, subscription: &str, message: Option<String>) {
        if let Some(link) = self.0.links.get(subscription) {
            *link.limit_error.lock() = message;
        }
    }

    /// Returns the message of a Writer that is too full for one of the subscriptions.
    pub(crate) fn limit_error(&self) -> Option<String> {
        self.0
            .links
            .values()
            .find_map(|link| link.limit_error.lock().clone())
    }

    /// Marks a subscription as attached until the returned guard is dropped.
    pub(crate) fn attach(&self, subscription: &Arc<str>) -> AttachGuard {
        if let Some(link) = self.0.links.get(subscription) {
            link.attached.store(true, Ordering::Release);
            *link.limit_error.lock() = None;
        }
        AttachGuard {
            board: self.clone(),
            subscription: Arc::clone(subscription),
        }
    }

    /// Records that a subscription received its assignment with this sequence number.
    pub(crate) fn assignment_received(&self, subscription: &str, number: u64) {
        if let Some(link) = self.0.links.get(subscription) {
            link.received_sequence.store(number, Ordering::Release);
        }
    }

    /// Records the epoch of a subscription's Writer.
    pub(crate) fn set_epoch(&self, subscription: &str, epoch: u64) {
        let link = self.0.links.get(subscription);
        if link.is_some_and(|link| link.epoch.swap(epoch, Ordering::AcqRel) != epoch) {
            self.0.version.send_modify(|version| *version += 1);
        }
    }

    /// Returns the last known epoch of a subscription's Writer.
    pub(crate) fn epoch(&self, subscription: &str) -> u64 {
        let link = self.0.links.get(subscription);
        link.map_or(0, |link| link.epoch.load(Ordering::Acquire))
    }

    /// Records whether the Writer has the positions of a subscription.
    pub(crate) fn set_at_least_once(&self, subscription: &str, at_least_once: bool) {
        if let Some(link) = self.0.links.get(subscription) {
            link.is_at_least_once
                .store(at_least_once, Ordering::Release);
        }
    }

    pub(crate) fn is_at_least_once(&self, subscription: &str) -> bool {
        let link = self.0.links.get(subscription);
        link.is_some_and(|link| link.is_at_least_once.load(Ordering::Acquire))
    }

    /// Records that the assignment was applied, so all its streams are on the board.
    pub(crate) fn assignment_applied(&self, subscription: &str, number: u64) {
        if let Some(link) = self.0.links.get(subscription) {
            link.applied_sequence.store(number, Ordering::Release);
        }
    }

    /// Records that a stream has caught up.
    pub(crate) fn mark_caught_up(&self, key: &SubscribedStream) {
        let mut caught_up = self.0.caught_up.lock();
        if !caught_up.contains(key) {
            caught_up.insert(key.clone());
        }
    }

    /// Removes the cursors that are no longer part of a subscription.
    pub(crate) fn retain(&self, subscription: &str, has_cursor: impl Fn(&Cursor) -> bool) {
        let mut statuses = self.0.statuses.lock();
        let before = statuses.len();
        statuses.retain(|key, _| &*key.subscription != subscription || has_cursor(&key.cursor));
        if statuses.len() < before {
            self.0.version.send_modify(|version| *version += 1);
        }
    }

    /// Returns the attachment state of each subscription, for the readiness check.
    pub(crate) fn links(&self) -> Vec<AttachmentStatus> {
        let links = self.0.links.values().map(|link| {
            let attached = link.attached.load(Ordering::Acquire);
            let applied = link.applied_sequence.load(Ordering::Acquire);
            AttachmentStatus {
                detached_for: link.last.outage_duration(attached),
                is_synced: attached && applied == link.received_sequence.load(Ordering::Acquire),
                first_probe: link
                    .first_probe
                    .lock()
                    .unwrap_or(Err("the application has not responded yet")),
            }
        });
        links.collect()
    }

    /// Returns the number of streams, and the number with a cursor that has never caught up. A
    /// cursor on standby counts as caught up, because standing by is a healthy state.
    pub(crate) fn count_lagging(&self) -> (usize, usize) {
        let statuses = self.0.statuses.lock();
        let caught_up = self.0.caught_up.lock();
        let mut streams = BTreeMap::<_, bool>::new();
        for (key, entry) in statuses.iter() {
            let is_lagging = entry.status.state != PushState::Standby && !caught_up.contains(key);
            *streams
                .entry((&key.subscription, &key.cursor.stream))
                .or_default() |= is_lagging;
        }
        (
            streams.len(),
            streams.values().filter(|is_lagging| **is_lagging).count(),
        )
    }

    /// Records that a subscription has applied an assignment. Only the first call has an effect.
    pub(crate) fn mark_assigned(&self, subscription: &str) {
        let link = self.0.links.get(subscription);
        if link.is_none_or(|link| link.was_assigned.swap(true, Ordering::AcqRel)) {
            return;
        }
        self.0.version.send_modify(|version| *version += 1);
    }

    /// Returns whether all subscriptions have an assignment, so that a stream that is missing from
    /// the board is not pushed by this pusher.
    pub(crate) fn is_complete(&self) -> bool {
        self.0
            .links
            .values()
            .all(|link| link.was_assigned.load(Ordering::Acquire))
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.0
            .links
            .values()
            .any(|link| link.attached.load(Ordering::Acquire))
    }
}

/// The attachment state of one subscription.
#[derive(Debug, Default)]
struct AttachmentState {
    attached: AtomicBool,
    last: OutageTimer,
    limit_error: Mutex<Option<String>>,
    /// The sequence numbers of the last received and the last applied assignment.
    received_sequence: AtomicU64,
    applied_sequence: AtomicU64,
    was_assigned: AtomicBool,
    /// The epoch in the last assignment.
    epoch: AtomicU64,
    is_at_least_once: AtomicBool,
    first_probe: Mutex<Option<FirstProbeResult>>,
    report_requests: Notify,
    mismatches: watch::Sender<u64>,
    /// When the position of one of its streams last changed.
    progress_at: Mutex<Option<Instant>>,
}

/// Whether a handler has passed a probe since startup, or a short reason why not.
pub(crate) type FirstProbeResult = Result<(), &'static str>;

/// A snapshot of a subscription's attachment state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AttachmentStatus {
    /// The time since the attachment was lost: zero while attached, `None` if it never was.
    pub(crate) detached_for: Option<Duration>,
    /// Whether the subscription is attached and all its streams are on the board.
    pub(crate) is_synced: bool,
    pub(crate) first_probe: FirstProbeResult,
}

/// The guard returned by [`StatusBoard::attach`].
pub(crate) struct AttachGuard {
    board: StatusBoard,
    subscription: Arc<str>,
}

impl Drop for AttachGuard {
    fn drop(&mut self) {
        if let Some(link) = self.board.0.links.get(&self.subscription) {
            // Start measuring the loss from now.
            link.last.outage_duration(true);
            link.attached.store(false, Ordering::Release);
        }
    }
}

fn report(
    key: &SubscribedStream,
    entry: &Entry,
    stalled_for: Option<Duration>,
) -> pb::StreamReport {
    let status = &entry.status;
    let retrying = entry.retrying_since.map(|since| since.elapsed());
    let failing_record = status.failing_record_message.as_ref();
    let report = pb::StreamReport {
        stream: key.cursor.stream.to_string(),
        shard: key.cursor.shard.to_field(),
        accepted: status.accepted.map(pb::Position::from),
        state: status.state.into(),
        message: failing_record.unwrap_or(&status.message).clone(),
        record_fails: failing_record.is_some(),
        keeps_failing: status.keeps_failing,
        push_records: retrying.map_or(0, |_| status.push_records),
        retrying_ms: retrying.map_or(0, millis),
        unaccepted_time_ms: status.accepted.map_or(0, |_| status.unaccepted_time_ms),
        parked_in_a_row: status.accepted.map_or(0, |_| status.parked_in_a_row),
        retry_hash: status.retry_hash,
        parked_records: status.parked_records,
        parked_time_ms: status.parked_time_ms,
        checked_ticket: status.checked_ticket,
    };
    let Some(stalled_for) = stalled_for else {
        return report;
    };
    let stall = entry.stall_cause().stall_message();
    if status.state == PushState::Retrying {
        return pb::StreamReport {
            message: format!("{stall}; before that: {}", report.message),
            ..report
        };
    }
    pb::StreamReport {
        state: PushState::Retrying.into(),
        message: stall.to_owned(),
        retrying_ms: millis(stalled_for),
        ..report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn report_includes_the_retry_duration() {
        let subscription: Arc<str> = "s".into();
        let board = StatusBoard::new([Arc::clone(&subscription)]);
        let key = SubscribedStream::whole(&subscription, "a");
        let mut retrying = Vec::new();
        for (state, push_records) in [
            (PushState::Pushing, 8),
            (PushState::Retrying, 8),
            (PushState::Retrying, 4),
            (PushState::Waiting, 4),
            (PushState::Retrying, 1),
        ] {
            board.update(&key, |status| {
                status.state = state;
                status.push_records = push_records;
            });
            tokio::time::advance(Duration::from_secs(3)).await;
            let report = board.all().remove(0).report;
            retrying.push((report.retrying_ms, report.push_records));
        }
        assert_eq!(
            retrying,
            [(0, 0), (3_000, 8), (6_000, 4), (0, 0), (3_000, 1)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_progress_or_idleness_ends_a_stall() {
        let subscription: Arc<str> = "s".into();
        let board = StatusBoard::new([Arc::clone(&subscription)]);
        let key = SubscribedStream::whole(&subscription, "a");
        let tick = Duration::from_millis(1);
        let stalled = PushState::Retrying;
        for (state, offset, wait, expected) in [
            (PushState::Waiting, 0, STALL_TIME, PushState::Waiting),
            (PushState::Pushing, 0, STALL_TIME - tick, PushState::Pushing),
            // Neither a position check nor an error restarts the time.
            (PushState::Asking, 0, tick, stalled),
            (PushState::Retrying, 0, tick, PushState::Retrying),
            (PushState::Pushing, 0, tick, stalled),
            (PushState::Pushing, 1, STALL_TIME - tick, PushState::Pushing),
            (PushState::Standby, 1, STALL_TIME, PushState::Standby),
        ] {
            let accepted = pb::Position {
                stream_id: 1,
                epoch: 1,
                offset,
            }
            .try_into()
            .ok();
            board.update(&key, |status| {
                status.state = state;
                status.accepted = accepted;
            });
            tokio::time::advance(wait).await;
            assert_eq!(board.all().remove(0).report.state(), expected, "{state:?}");
            assert_eq!(
                board.stalls().len(),
                usize::from(state != expected),
                "{state:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_turn_is_no_stall_while_others_progress() {
        let subscription: Arc<str> = "s".into();
        let board = StatusBoard::new([Arc::clone(&subscription)]);
        let [waiting, busy] = ["a", "b"].map(|name| SubscribedStream::whole(&subscription, name));
        board.update(&waiting, |status| status.state = PushState::Pushing);
        tokio::time::advance(STALL_TIME).await;
        let accepted = pb::Position {
            stream_id: 1,
            epoch: 1,
            offset: 1,
        }
        .try_into()
        .ok();
        board.update(&busy, |status| status.accepted = accepted);
        for (wait, stalls) in [
            (WaitCause::Writer, 1),
            (WaitCause::PushSlot, 0),
            (WaitCause::Memory, 0),
            (WaitCause::Shards, 0),
            // The time counts from the end of the wait for shards.
            (WaitCause::Application, 0),
            (WaitCause::Memory, 0),
        ] {
            board.set_wait(&waiting, wait);
            assert_eq!(board.stalls().len(), stalls, "{wait:?}");
        }
        tokio::time::advance(STALL_TIME).await;
        assert_eq!(board.stalls().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn old_error_does_not_hide_a_stall() {
        let subscription: Arc<str> = "s".into();
        let board = StatusBoard::new([Arc::clone(&subscription)]);
        let key = SubscribedStream::whole(&subscription, "a");
        board.update(&key, |it| {
            it.state = PushState::Retrying;
            it.message = "500".to_owned();
        });
        board.set_wait(&key, WaitCause::Application);
        let message = || board.all().remove(0).report.message;
        tokio::time::advance(STALL_TIME).await;
        board.set_wait(&key, WaitCause::Memory);
        assert_eq!(message(), "500");
        tokio::time::advance(STALL_TIME).await;
        assert_eq!(
            message(),
            format!("{}; before that: 500", WaitCause::Memory.stall_message())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn push_after_a_stalled_read_is_not_blamed() {
        let subscription: Arc<str> = "s".into();
        let board = StatusBoard::new([Arc::clone(&subscription)]);
        let key = SubscribedStream::whole(&subscription, "a");
        let message = || board.all().remove(0).report.message;
        let tick = Duration::from_millis(1);
        board.update(&key, |it| it.state = PushState::Pushing);
        board.set_wait(&key, WaitCause::Writer);
        tokio::time::advance(2 * STALL_TIME).await;
        board.set_wait(&key, WaitCause::PushSlot);
        board.set_wait(&key, WaitCause::Application);
        tokio::time::advance(STALL_TIME - tick).await;
        assert_eq!(message(), WaitCause::Writer.stall_message());
        tokio::time::advance(tick).await;
        assert_eq!(message(), WaitCause::Application.stall_message());
    }

    #[test]
    fn later_error_is_appended_to_the_push_error() {
        let error = "record at offset 7: connection reset".to_owned();
        let failed = FailedPush {
            first_offset: Offset::new(7),
            cause: RetryCause::Push(PushFailure::Unreachable),
            error,
            record_fails: false,
        };
        let both = "record at offset 7: connection reset; since then: connection refused";
        assert_eq!(failed.chain_error("connection refused"), both);
        for same in ["connection reset", &failed.error] {
            assert_eq!(failed.chain_error(same), failed.error);
        }
    }
}
