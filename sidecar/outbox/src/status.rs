//! [`Status`]: what the outbox reports in metrics, in logs and to the Writer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::outbox::{NOT_INSTALLED, NOT_LISTED};
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_runtime::millis;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::problem::Problem;

/// From this age on, a poll no longer proves that no row is late. A poll gets this old only if the
/// pusher is throttled, or if the database is slow to respond.
const GOOD_NEWS_TTL: Duration = Duration::from_secs(5);

/// Tells a copy of a database from others with its identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CopyState {
    /// This is 0 if the tables were never copied.
    pub(crate) id: u32,
    /// Whether the copy has not been allowed to send yet.
    pub(crate) is_new: bool,
}

/// The current state of an outbox. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct Status(Arc<Mutex<StatusInner>>);

#[derive(Debug, Default)]
struct StatusInner {
    /// The streams that this pusher sends.
    senders: BTreeMap<String, SenderStatus>,
    /// The result of the last poll, unless it has failed.
    database_backlog: Option<DatabaseBacklog>,
    poll_error: Option<(Problem, Instant)>,
    /// The last known identity of the database, which stays during an outage.
    database_id: watch::Sender<String>,
    /// What the last successful poll has found about a copy.
    copy: CopyState,
    /// The cursors of the [streams without a sender](Status::streams_without_sender), as far as
    /// they are known.
    other_cursors: BTreeMap<String, String>,
    is_stopping: bool,
    /// The time until which the pusher counts as throttled.
    throttled_until: Option<Instant>,
}

/// How far the sender of one stream has come.
#[derive(Clone, Debug)]
pub(crate) struct SenderProgress {
    pub(crate) stream: String,
    /// The result of the last poll and the time of its start, unless that poll has failed.
    pub(crate) backlog: Option<(Backlog, Instant)>,
    pub(crate) is_paused: bool,
    /// The current error, and when it last occurred.
    pub(crate) error: Option<(Problem, Instant)>,
    /// When any pusher last moved the cursor, or this pusher stored batches that the database had lost.
    pub(crate) advanced_at: Option<Instant>,
    /// Whether a poll has found the database's identity. If so, a later error of the database may
    /// only be a restart, which is worth waiting for.
    pub(crate) has_connected: bool,
}

#[derive(Clone, Debug, Default)]
struct SenderStatus {
    /// Whether the sender has finished a turn.
    has_started: bool,
    is_paused: Option<bool>,
    /// The error, and when it last occurred.
    error: Option<(Problem, Instant)>,
    /// The error of the last turn, and the start of that turn. Unlike a warning, it stops the stream.
    turn_failure: Option<(Problem, Instant)>,
    advanced_at: Option<Instant>,
    /// The result of the last flush, and the identity of its database.
    flush: Option<(pb::FlushResult, String)>,
    report_request: Arc<Notify>,
    /// The last copy for which the Writer has said whether the original's pusher is reporting.
    has_original: watch::Sender<Option<(u32, bool)>>,
}

/// What a poll has counted in the whole database.
#[derive(Clone, Debug)]
pub(crate) struct DatabaseBacklog {
    /// The start of the poll.
    pub(crate) at: Instant,
    pub(crate) database_id: Option<String>,
    pub(crate) copy: CopyState,
    /// The streams of this pusher, and the other streams that have unsent or lost rows.
    pub(crate) streams: BTreeMap<String, StreamBacklog>,
    /// The streams of the outboxes in other schemas, as `SCHEMA.STREAM`.
    pub(crate) other_outboxes: BTreeMap<String, StreamBacklog>,
    /// A schema or a stream whose rows cannot be counted.
    pub(crate) uncounted_place: Option<String>,
}

/// What a poll has counted for one stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamBacklog {
    /// This is `None` if only the stream's cursor could show whether rows are unsent.
    pub(crate) backlog: Option<Backlog>,
    pub(crate) sender: NamedSender,
}

/// The pusher that the database names for a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NamedSender {
    This,
    Other,
    None,
}

impl StreamBacklog {
    /// Returns the backlog if no pusher is sending the stream and its rows are late. A stopping
    /// pusher cannot wait until the rows are late, so any unsent row counts then.
    fn unserved(&self, is_stopping: bool) -> Option<pb::OutboxBacklog> {
        let backlog = self.backlog.map(Backlog::to_report);
        let backlog = backlog.filter(|it| it.is_late() || (is_stopping && it.unsent_rows > 0));
        backlog.filter(|_| self.sender == NamedSender::None)
    }
}

/// The state of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamStatus {
    /// The name as it is spelled in the table.
    pub stream: String,
    /// The unsent rows, or `None` while they are unknown.
    pub backlog: Option<Backlog>,
    /// Whether sending is paused, or `None` if that is unknown or this pusher does not send the stream.
    pub is_paused: Option<bool>,
    /// The reason why rows cannot be sent.
    pub error: Option<Problem>,
}

/// How a stream differs from the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backlog {
    /// The number of rows that the stream lacks, which is counted up to 10,000.
    pub rows: u64,
    /// The time since the oldest of these rows was inserted, or zero if there is none.
    pub oldest_age: Duration,
    /// The number of the stream's records whose transactions the database has lost, and that are
    /// still listed. It is counted up to 10,000.
    pub lost_transactions: u64,
    /// The number of rows that wait for a review. It is counted up to 1,000.
    pub withheld_rows: u64,
    /// The progress of a captured table's backfill, while it has rows left.
    pub backfill: Option<pb::Backfill>,
}

impl Backlog {
    /// Returns whether the backlog stays until a person acts.
    pub(crate) fn needs_attention(self) -> bool {
        self.lost_transactions > 0 || self.withheld_rows > 0
    }

    pub(crate) fn to_report(self) -> pb::OutboxBacklog {
        pb::OutboxBacklog {
            unsent_rows: self.rows,
            oldest_age_ms: millis(self.oldest_age),
            lost_transactions: self.lost_transactions,
            withheld_rows: self.withheld_rows,
            backfill: self.backfill,
        }
    }
}

impl StatusInner {
    fn stream_backlog(&self, stream: &str) -> Option<&StreamBacklog> {
        self.database_backlog.as_ref()?.streams.get(stream)
    }

    /// Returns a backlog of the last poll, with the age of its rows as of now. An old poll counts
    /// only if it has found late rows or lost transactions. Its younger rows may have been sent
    /// since, or may still wait.
    fn current(&self, counted: &StreamBacklog) -> Option<Backlog> {
        let poll_age = self.database_backlog.as_ref()?.at.elapsed();
        let mut backlog = counted.backlog?;
        let is_bad_news = backlog.to_report().is_late() || backlog.needs_attention();
        if backlog.rows > 0 {
            backlog.oldest_age += poll_age;
        }
        (is_bad_news || poll_age < GOOD_NEWS_TTL).then_some(backlog)
    }

    /// Returns the backlog of one of this pusher's streams. An empty backlog counts as unknown
    /// unless the last poll has counted all outboxes and streams.
    fn backlog(&self, stream: &str) -> Option<Backlog> {
        let is_complete = self.database_backlog.as_ref()?.uncounted_place.is_none();
        let backlog = self.current(self.stream_backlog(stream)?);
        backlog.filter(|it| is_complete || it.rows > 0 || it.needs_attention())
    }

    fn error<'a>(&'a self, sender: &'a SenderStatus) -> Option<&'a (Problem, Instant)> {
        // Hide `NOT_INSTALLED` while the stream is paused. Users pause a stream to load a dump, and
        // the outbox is incomplete until the dump is loaded.
        let matters = |it: &Problem| it.reason != NOT_INSTALLED || sender.is_paused != Some(true);
        let of_poll = self.poll_error.as_ref().filter(|(it, _)| matters(it));
        of_poll.or(sender.error.as_ref())
    }

    fn is_starting(&self, sender: &SenderStatus) -> bool {
        !sender.has_started || (self.database_backlog.is_none() && self.poll_error.is_none())
    }

    /// Returns the streams of this outbox that this pusher does not send.
    fn other_streams(&self) -> impl Iterator<Item = (&String, &StreamBacklog)> {
        let streams = self.database_backlog.iter().flat_map(|it| &it.streams);
        streams.filter(|(stream, _)| !self.senders.contains_key(*stream))
    }

    fn other_outboxes(&self) -> impl Iterator<Item = (&String, &StreamBacklog)> {
        self.database_backlog
            .iter()
            .flat_map(|it| &it.other_outboxes)
    }

    /// Returns the streams with late rows that no pusher is sending. That includes this pusher's
    /// own streams that do not exist on the Writer or that deny the pusher, because such a stream
    /// may not show the pusher's report.
    fn unserved(&self) -> impl Iterator<Item = (&String, pb::OutboxBacklog)> {
        let refused = self.senders.iter().filter_map(|(stream, sender)| {
            let (problem, _) = sender.error.as_ref()?;
            let counted = StreamBacklog {
                sender: NamedSender::None,
                ..*self.stream_backlog(stream)?
            };
            let reason = Reason::from_str_name(problem.reason);
            matches!(reason, Some(Reason::NotFound | Reason::Denied)).then_some((stream, counted))
        });
        let others = self.other_streams().chain(self.other_outboxes());
        let streams = refused.chain(others.map(|(stream, counted)| (stream, *counted)));
        streams.filter_map(|(stream, counted)| Some((stream, counted.unserved(self.is_stopping)?)))
    }
}

impl Status {
    /// Returns the streams that this pusher sends, and then others for which rows are waiting.
    #[must_use]
    pub fn streams(&self) -> Vec<StreamStatus> {
        let reports = self.0.lock();
        let own = reports.senders.iter().map(|(stream, sender)| StreamStatus {
            stream: stream.clone(),
            backlog: reports.backlog(stream),
            is_paused: sender.is_paused,
            error: reports.error(sender).map(|(it, _)| it.clone()),
        });
        let others = reports.other_streams().chain(reports.other_outboxes());
        let others = others.map(|(stream, counted)| StreamStatus {
            stream: stream.clone(),
            backlog: reports.current(counted),
            is_paused: None,
            error: None,
        });
        own.chain(others).collect()
    }

    /// Returns the report on a stream of this pusher.
    pub(crate) fn report(&self, stream: &str) -> Option<pb::ReportOutboxRequest> {
        let reports = self.0.lock();
        let sender = reports.senders.get(stream)?;
        if reports.is_starting(sender) {
            return Some(pb::ReportOutboxRequest {
                stream: stream.to_owned(),
                is_starting: true,
                ..pb::ReportOutboxRequest::default()
            });
        }
        let error = reports.error(sender).map(|(it, _)| it);
        let database_id = reports.database_id.borrow().clone();
        let flush = sender.flush.as_ref().filter(|(_, id)| *id == database_id);
        let unserved = reports.unserved().find(|(name, _)| *name != stream);
        let database_backlog = reports.database_backlog.as_ref();
        Some(pb::ReportOutboxRequest {
            stream: stream.to_owned(),
            flush: flush.map(|(result, _)| result.clone()),
            database_id,
            copy_id: reports.copy.id,
            is_new_copy: reports.copy.is_new,
            is_sender: reports.stream_backlog(stream).map(|it| it.sender)
                == Some(NamedSender::This),
            error: error.map(|it| it.reason.to_owned()).unwrap_or_default(),
            cause: error.map(|it| it.cause).unwrap_or_default().into(),
            backlog: reports.backlog(stream).map(Backlog::to_report),
            unserved_stream: unserved.map(|(name, _)| name.clone()).unwrap_or_default(),
            unserved_backlog: unserved.map(|(_, backlog)| backlog),
            uncounted_place: (database_backlog.and_then(|it| it.uncounted_place.clone()))
                .unwrap_or_default(),
            ..pb::ReportOutboxRequest::default()
        })
    }

    /// Returns a report for each other stream of this outbox whose rows are late and have no sender.
    pub(crate) fn unlisted_reports(&self) -> Vec<pb::ReportOutboxRequest> {
        let reports = self.0.lock();
        let report = |(stream, counted): (&String, &StreamBacklog)| {
            Some(pb::ReportOutboxRequest {
                stream: stream.clone(),
                database_id: reports.database_id.borrow().clone(),
                copy_id: reports.copy.id,
                is_new_copy: reports.copy.is_new,
                error: NOT_LISTED.to_owned(),
                backlog: Some(counted.unserved(reports.is_stopping)?),
                ..pb::ReportOutboxRequest::default()
            })
        };
        reports.other_streams().filter_map(report).collect()
    }

    /// Returns the streams whose rows are late and have no sender.
    pub(crate) fn unserved_streams(&self) -> Vec<String> {
        let reports = self.0.lock();
        let streams = reports.other_streams().chain(reports.other_outboxes());
        let unserved = streams.filter(|(_, it)| it.unserved(reports.is_stopping).is_some());
        unserved.map(|(stream, _)| stream.clone()).collect()
    }

    /// Returns the database's identity, and the streams that may have unsent rows but have no sender.
    pub(crate) fn streams_without_sender(&self) -> (String, Vec<String>) {
        let reports = self.0.lock();
        let streams = reports.other_streams();
        let without_sender = streams.filter(|(_, it)| it.sender == NamedSender::None);
        let names = without_sender.map(|(stream, _)| stream.clone()).collect();
        let database_id = reports.database_id.borrow().clone();
        (database_id, names)
    }

    pub(crate) fn other_cursors(&self) -> BTreeMap<String, String> {
        self.0.lock().other_cursors.clone()
    }

    pub(crate) fn set_other_cursors(&self, cursors: BTreeMap<String, String>) {
        self.0.lock().other_cursors = cursors;
    }

    /// Returns how far each stream of this pusher has come.
    pub(crate) fn progress(&self) -> Vec<SenderProgress> {
        let reports = self.0.lock();
        let polled_at = reports.database_backlog.as_ref().map(|it| it.at);
        let progress = |(stream, sender): (&String, &SenderStatus)| SenderProgress {
            stream: stream.clone(),
            backlog: (reports.stream_backlog(stream).and_then(|it| it.backlog)).zip(polled_at),
            is_paused: sender.is_paused == Some(true),
            error: reports.error(sender).cloned(),
            advanced_at: sender.advanced_at,
            has_connected: !reports.database_id.borrow().is_empty(),
        };
        reports.senders.iter().map(progress).collect()
    }

    /// Returns whether the pusher polls less often than usual, because its queries are expensive.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        let until = self.0.lock().throttled_until;
        until.is_some_and(|it| Instant::now() < it)
    }

    pub(crate) fn set_throttled_until(&self, until: Instant) {
        self.0.lock().throttled_until = Some(until);
    }

    pub(crate) fn set_stopping(&self) {
        self.0.lock().is_stopping = true;
    }

    pub(crate) fn add_sender(&self, stream: &str) {
        let senders = &mut self.0.lock().senders;
        senders.insert(stream.to_owned(), SenderStatus::default());
    }

    /// Records how a sender's turn has ended.
    pub(crate) fn set_sender_status(
        &self,
        stream: &str,
        is_paused: Option<bool>,
        error: Option<Problem>,
    ) {
        if let Some(sender) = self.0.lock().senders.get_mut(stream) {
            sender.has_started = true;
            sender.is_paused = is_paused;
            sender.error = error.map(|it| (it, Instant::now()));
        }
    }

    pub(crate) fn set_turn_failure(&self, stream: &str, failure: Option<(Problem, Instant)>) {
        if let Some(sender) = self.0.lock().senders.get_mut(stream) {
            sender.turn_failure = failure;
        }
    }

    /// Returns a channel with the last known identity of the database, which is empty if there is none.
    pub(crate) fn identity(&self) -> watch::Receiver<String> {
        self.0.lock().database_id.subscribe()
    }

    /// Returns whether a stream can be sent, as far as this pusher knows.
    ///
    /// # Errors
    ///
    /// Fails if the last poll or turn has failed at or after `since`.
    pub(crate) fn readiness(&self, stream: &str, since: Instant) -> Result<bool, Problem> {
        let reports = self.0.lock();
        let sender = reports.senders.get(stream);
        let Some(sender) =
            sender.filter(|it| !reports.is_starting(it) && it.is_paused != Some(true))
        else {
            return Ok(false);
        };
        match reports.poll_error.as_ref().or(sender.turn_failure.as_ref()) {
            Some((problem, at)) if *at >= since => Err(problem.clone()),
            failure => Ok(failure.is_none()),
        }
    }

    /// Records the result of a flush, which is reported at once.
    pub(crate) fn set_flush_result(
        &self,
        stream: &str,
        database_id: &str,
        ticket: pb::FlushTicket,
        result: Result<(), Problem>,
    ) {
        let problem = result.err();
        let result = pb::FlushResult {
            ticket: Some(ticket),
            error: problem.as_ref().map_or("", |it| it.reason).to_owned(),
            cause: problem.map(|it| it.cause).unwrap_or_default().into(),
        };
        if let Some(sender) = self.0.lock().senders.get_mut(stream) {
            sender.flush = Some((result, database_id.to_owned()));
            sender.report_request.notify_one();
        }
    }

    /// Records whether a pusher of another database with this identity is reporting.
    pub(crate) fn set_has_original(&self, stream: &str, copy_id: u32, has_original: bool) {
        if let Some(sender) = self.0.lock().senders.get(stream) {
            let answer = Some((copy_id, has_original));
            (sender.has_original).send_if_modified(|it| std::mem::replace(it, answer) != answer);
        }
    }

    /// Returns a channel with the arguments of the last [`Self::set_has_original`].
    pub(crate) fn has_original(&self, stream: &str) -> watch::Receiver<Option<(u32, bool)>> {
        let reports = self.0.lock();
        let sender = reports.senders.get(stream).cloned().unwrap_or_default();
        sender.has_original.subscribe()
    }

    /// Has the report on a stream sent now, even if it has not changed.
    pub(crate) fn request_report(&self, stream: &str) {
        if let Some(sender) = self.0.lock().senders.get(stream) {
            sender.report_request.notify_one();
        }
    }

    /// Waits for [`Self::request_report`], or for the result of a flush. This method is cancel safe.
    pub(crate) async fn wait_for_report_request(&self, stream: &str) {
        let request = (self.0.lock().senders.get(stream)).map(|it| Arc::clone(&it.report_request));
        request.unwrap_or_default().notified().await;
    }

    pub(crate) fn record_advance(&self, stream: &str) {
        if let Some(sender) = self.0.lock().senders.get_mut(stream) {
            sender.advanced_at = Some(Instant::now());
        }
    }

    pub(crate) fn set_poll_result(&self, result: Result<DatabaseBacklog, Problem>) {
        let mut reports = self.0.lock();
        if let Ok(database_backlog) = &result {
            reports.copy = database_backlog.copy;
            let found = database_backlog.database_id.clone().unwrap_or_default();
            if *reports.database_id.borrow() != found {
                reports.database_id.send_replace(found);
            }
        }
        reports.poll_error = result.as_ref().err().map(|it| (it.clone(), Instant::now()));
        reports.database_backlog = result.ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE: Duration = Duration::from_secs(10);

    fn backlog(rows: u64, oldest_age: Duration) -> Backlog {
        Backlog {
            rows,
            oldest_age,
            lost_transactions: 0,
            withheld_rows: 0,
            backfill: None,
        }
    }

    fn database_backlog(streams: &[(&str, Backlog, NamedSender)]) -> DatabaseBacklog {
        let counted = |&(name, backlog, sender): &(&str, _, _)| {
            let backlog = Some(backlog);
            (name.to_owned(), StreamBacklog { backlog, sender })
        };
        DatabaseBacklog {
            copy: CopyState::default(),
            at: Instant::now(),
            database_id: Some("id".to_owned()),
            streams: streams.iter().map(counted).collect(),
            other_outboxes: BTreeMap::new(),
            uncounted_place: None,
        }
    }

    fn sending_orders() -> Status {
        let status = Status::default();
        status.add_sender("orders");
        status.set_sender_status("orders", Some(false), None);
        status
    }

    #[tokio::test(start_paused = true)]
    async fn old_or_partial_poll_shows_only_bad_news() {
        let status = sending_orders();
        let [empty, young, late] = [(0, Duration::ZERO), (1, Duration::ZERO), (1, LATE)]
            .map(|(rows, age)| backlog(rows, age));
        let ttl = GOOD_NEWS_TTL;
        for (polled, age, uncounted_place, expected) in [
            (empty, ttl / 2, None, Some(empty)),
            (empty, ttl, None, None),
            (young, ttl / 2, None, Some(backlog(1, ttl / 2))),
            (young, ttl, None, None),
            (late, ttl, None, Some(backlog(1, LATE + ttl))),
            (empty, Duration::ZERO, Some("schema tenant"), None),
            (young, Duration::ZERO, Some("schema tenant"), Some(young)),
        ] {
            let orders = ("orders", polled, NamedSender::This);
            status.set_poll_result(Ok(DatabaseBacklog {
                uncounted_place: uncounted_place.map(str::to_owned),
                ..database_backlog(&[orders])
            }));
            tokio::time::advance(age).await;
            assert_eq!(status.streams()[0].backlog, expected);
            let reported = status.report("orders").unwrap().backlog;
            assert_eq!(reported, expected.map(Backlog::to_report));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rows_of_a_refused_stream_are_shown_on_the_others() {
        for (reason, expected) in [
            ("NOT_FOUND", "refunds"),
            ("DENIED", "refunds"),
            ("ROW_INVALID", ""),
        ] {
            let status = sending_orders();
            status.add_sender("refunds");
            status.set_sender_status("refunds", None, Some(Problem::new(reason, "")));
            let refunds = ("refunds", backlog(1, LATE), NamedSender::This);
            status.set_poll_result(Ok(database_backlog(&[refunds])));
            assert_eq!(status.report("orders").unwrap().unserved_stream, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failed_poll_makes_every_backlog_unknown() {
        let one = backlog(1, LATE);
        let stream = |name: &str, backlog, is_paused, error| StreamStatus {
            stream: name.to_owned(),
            backlog,
            is_paused,
            error,
        };
        let status = sending_orders();
        let streams = ["orders", "typo"].map(|it| (it, one, NamedSender::None));
        status.set_poll_result(Ok(database_backlog(&streams)));
        assert_eq!(
            status.streams(),
            [
                stream("orders", Some(one), Some(false), None),
                stream("typo", Some(one), None, None)
            ]
        );

        let problem = Problem::new("DATABASE", "connection refused");
        status.set_poll_result(Err(problem.clone()));
        assert_eq!(
            status.streams(),
            [stream("orders", None, Some(false), Some(problem))]
        );
        let report = status.report("orders").unwrap();
        assert_eq!((&*report.database_id, &*report.error), ("id", "DATABASE"));

        status.set_poll_result(Err(Problem::new(NOT_INSTALLED, "an index is missing")));
        assert!(status.streams()[0].error.is_some());
        status.set_sender_status("orders", Some(true), None);
        assert_eq!(status.streams(), [stream("orders", None, Some(true), None)]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_new_failure_fails_a_flush() {
        let status = sending_orders();
        let before = Instant::now();
        assert_eq!(status.readiness("orders", before), Ok(false));
        let problem = Problem::new(NOT_INSTALLED, "no tables");
        status.set_poll_result(Err(problem.clone()));
        assert_eq!(status.readiness("orders", before), Err(problem));
        let after = before + Duration::from_millis(1);
        assert_eq!(status.readiness("orders", after), Ok(false));
        status.set_poll_result(Ok(database_backlog(&[])));
        assert_eq!(status.readiness("orders", before), Ok(true));
    }

    #[test]
    fn flush_is_reported_only_for_its_own_database() {
        let status = sending_orders();
        status.set_poll_result(Ok(database_backlog(&[])));
        for (database_id, is_reported) in [("id", true), ("other", false)] {
            status.set_flush_result("orders", database_id, pb::FlushTicket::default(), Ok(()));
            assert_eq!(
                status.report("orders").unwrap().flush.is_some(),
                is_reported
            );
        }
    }

    #[test]
    fn late_rows_without_a_sender_are_reported_twice() {
        let status = sending_orders();
        assert!(status.report("orders").unwrap().is_starting);
        let young = LATE - Duration::from_millis(1);
        status.set_poll_result(Ok(database_backlog(&[
            ("a-sent", backlog(1, LATE), NamedSender::Other),
            ("b-young", backlog(1, young), NamedSender::None),
            ("orders", backlog(0, Duration::ZERO), NamedSender::This),
            ("typo", backlog(3, LATE), NamedSender::None),
        ])));
        assert_eq!(status.report("orders").unwrap().unserved_stream, "typo");
        let reports = status.unlisted_reports();
        let streams: Vec<_> = reports.iter().map(|it| &it.stream).collect();
        assert_eq!(streams, ["typo"]);
        status.set_stopping();
        assert_eq!(status.unserved_streams(), ["b-young", "typo"]);
    }
}
