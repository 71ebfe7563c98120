//! [`Status`]: what the outbox reports in metrics and logs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::pb::v1::Refusal;
use tokio::time::Instant;

const GUIDE: &str = "docs/guides/outbox.md#if-the-outbox-stops";

/// The reason of an outbox whose tables or functions are missing or incomplete.
pub(crate) const NOT_INSTALLED: &str = "NOT_INSTALLED";

/// The age from which a poll no longer shows that nothing waits. Only a throttled poll gets this old.
const GOOD_NEWS_TTL: Duration = Duration::from_secs(5);

/// The time after which a lasting problem is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The current state of an outbox. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Status(Arc<Mutex<Reports>>);

#[derive(Debug, Default)]
struct Reports {
    /// The streams that this pusher sends.
    senders: BTreeMap<String, SenderReport>,
    /// The result of the last poll, which also covers other streams.
    backlogs: BTreeMap<String, Backlog>,
    polled_at: Option<Instant>,
    poll_error: Option<Problem>,
    sql_warning: Option<String>,
    /// The time until which the pusher counts as throttled.
    throttled_until: Option<Instant>,
}

#[derive(Clone, Debug, Default)]
struct SenderReport {
    is_paused: Option<bool>,
    error: Option<Problem>,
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
}

/// An error that keeps rows from being sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// A stable name, such as `ROW_INVALID` or the reason of a Writer's refusal.
    pub reason: &'static str,
    /// What has happened and what to do. It contains no credentials.
    pub message: String,
}

impl Problem {
    pub(crate) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        Self::new(refusal.reason().as_str_name(), refusal.message)
    }
}

impl From<pyramid_client::connection::Error> for Problem {
    fn from(error: pyramid_client::connection::Error) -> Self {
        error.into_refusal().into()
    }
}

impl Status {
    /// Returns the streams that this pusher sends, and then others for which rows are waiting.
    #[must_use]
    pub fn streams(&self) -> Vec<StreamStatus> {
        let reports = self.0.lock();
        let is_recent = reports
            .polled_at
            .is_some_and(|it| it.elapsed() < GOOD_NEWS_TTL);
        let is_current = |it: &Backlog| is_recent || it.rows > 0 || it.lost_transactions > 0;
        let own = reports.senders.iter().map(|(stream, sender)| StreamStatus {
            stream: stream.clone(),
            backlog: reports.backlogs.get(stream).copied().filter(is_current),
            is_paused: sender.is_paused,
            error: reports
                .poll_error
                .clone()
                // That is expected while a dump is loaded, which is what a pause is for.
                .filter(|it| it.reason != NOT_INSTALLED || sender.is_paused != Some(true))
                .or_else(|| sender.error.clone()),
        });
        let others = reports
            .backlogs
            .iter()
            .filter(|(stream, _)| !reports.senders.contains_key(*stream))
            .map(|(stream, backlog)| StreamStatus {
                stream: stream.clone(),
                backlog: Some(*backlog),
                is_paused: None,
                error: None,
            });
        own.chain(others).collect()
    }

    /// Returns how to upgrade Pyramid's SQL in the database, if the last poll found it outdated.
    #[must_use]
    pub fn sql_warning(&self) -> Option<String> {
        self.0.lock().sql_warning.clone()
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

    /// Logs a new warning once, because a Pod without a subscription has no other status.
    pub(crate) fn set_sql_warning(&self, warning: Option<String>) {
        let mut reports = self.0.lock();
        if let Some(advice) = warning
            .as_deref()
            .filter(|_| reports.sql_warning != warning)
        {
            tracing::warn!(advice, "the SQL of the outbox is outdated");
        }
        reports.sql_warning = warning;
    }

    pub(crate) fn set_sender(&self, stream: &str, is_paused: Option<bool>, error: Option<Problem>) {
        let report = SenderReport { is_paused, error };
        self.0.lock().senders.insert(stream.to_owned(), report);
    }

    pub(crate) fn set_poll(&self, result: Result<BTreeMap<String, Backlog>, Problem>) {
        let mut reports = self.0.lock();
        reports.poll_error = result.as_ref().err().cloned();
        reports.backlogs = result.unwrap_or_default();
        reports.polled_at = Some(Instant::now());
    }
}

/// Limits the log of a recurring problem to one line per reason and minute.
#[derive(Debug, Default)]
pub(crate) struct ProblemLog {
    last: Option<(&'static str, Instant)>,
}

impl ProblemLog {
    /// Records an occurrence, and returns whether it should be logged.
    pub(crate) fn admit(&mut self, reason: &'static str) -> bool {
        let is_repeated = self
            .last
            .is_some_and(|(last, at)| last == reason && at.elapsed() < LOG_INTERVAL);
        if !is_repeated {
            self.last = Some((reason, Instant::now()));
        }
        !is_repeated
    }

    /// Logs a problem of one stream, or of the whole database.
    pub(crate) fn warn(&mut self, stream: Option<&str>, problem: &Problem) {
        let reason = problem.reason;
        if self.admit(reason) {
            let error = problem.message.as_str();
            tracing::warn!(
                stream,
                reason,
                error,
                guide = GUIDE,
                "the outbox cannot send"
            );
        }
    }

    /// Logs a problem that does not stop the stream.
    pub(crate) fn warn_while_sending(&mut self, stream: &str, problem: &Problem) {
        let reason = problem.reason;
        if self.admit(reason) {
            let error = problem.message.as_str();
            tracing::error!(
                stream,
                reason,
                error,
                guide = GUIDE,
                "the outbox needs attention"
            );
        }
    }

    /// Ends the current problem, so that the next one is logged.
    pub(crate) fn clear(&mut self) {
        self.last = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn old_poll_shows_only_bad_news() {
        let status = Status::default();
        status.set_sender("orders", Some(false), None);
        for (rows, age, is_known) in [
            (0, GOOD_NEWS_TTL / 2, true),
            (0, GOOD_NEWS_TTL, false),
            (1, GOOD_NEWS_TTL, true),
        ] {
            let backlog = Backlog {
                rows,
                oldest_age: Duration::ZERO,
                lost_transactions: 0,
            };
            status.set_poll(Ok([("orders".to_owned(), backlog)].into()));
            tokio::time::advance(age).await;
            assert_eq!(status.streams()[0].backlog.is_some(), is_known);
        }
    }

    #[test]
    fn failed_poll_makes_every_backlog_unknown() {
        let backlog = Backlog {
            rows: 1,
            oldest_age: Duration::from_secs(1),
            lost_transactions: 0,
        };
        let stream = |name: &str, backlog, is_paused, error| StreamStatus {
            stream: name.to_owned(),
            backlog,
            is_paused,
            error,
        };
        let status = Status::default();
        status.set_sender("orders", Some(false), None);
        let backlogs = ["orders", "typo"].map(|it| (it.to_owned(), backlog));
        status.set_poll(Ok(backlogs.into()));
        assert_eq!(
            status.streams(),
            [
                stream("orders", Some(backlog), Some(false), None),
                stream("typo", Some(backlog), None, None)
            ]
        );

        let problem = Problem::new("DATABASE", "connection refused");
        status.set_poll(Err(problem.clone()));
        assert_eq!(
            status.streams(),
            [stream("orders", None, Some(false), Some(problem))]
        );

        status.set_poll(Err(Problem::new(NOT_INSTALLED, "an index is missing")));
        assert!(status.streams()[0].error.is_some());
        status.set_sender("orders", Some(true), None);
        assert_eq!(status.streams(), [stream("orders", None, Some(true), None)]);
    }
}
