//! [`Poller`]: asks the database about all streams in one query, and passes the result to their senders.

use std::collections::BTreeMap;
use std::time::Duration;

use pyramid_protocol::{SqlRevisions, StreamName};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::database::{Database, Poll, PolledStream, TableState};
use crate::status::{NOT_INSTALLED, Problem, ProblemLog, Status};

/// A row waits for half of this on average. An idle pusher stays below ten queries per second.
const POLL_INTERVAL: Duration = Duration::from_millis(110);
/// The interval of the polls that also count the unsent rows.
const BACKLOG_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Younger rows of another stream are not logged, because other Pods may be sending them.
const UNSERVED_AGE_MIN: Duration = Duration::from_secs(10);
const UNSERVED_REMEDY: &str = "unless other Pods send it, add it to the outbox's streams, or correct \
    the rows with UPDATE pyramid_outbox SET stream = 'RIGHT' WHERE stream = 'WRONG'";

pub(crate) struct Poller<'a> {
    database: &'a Database,
    status: &'a Status,
    sql_revisions: SqlRevisions,
    streams: Vec<PolledSender>,
    errors: ProblemLog,
    unserved: ProblemLog,
}

struct PolledSender {
    stream: StreamName,
    table: watch::Sender<Option<TableState>>,
    cursor: watch::Receiver<Option<String>>,
}

/// A sender's side of the poller.
pub(crate) struct PollerLink {
    /// The result of the last poll, or `None` if it has failed. Every poll counts as a change.
    pub(crate) table: watch::Receiver<Option<TableState>>,
    /// The last known value of the cursor, from which the poll counts the unsent rows.
    pub(crate) cursor: watch::Sender<Option<String>>,
}

impl<'a> Poller<'a> {
    pub(crate) fn new(
        database: &'a Database,
        status: &'a Status,
        sql_revisions: SqlRevisions,
    ) -> Self {
        Self {
            database,
            status,
            sql_revisions,
            streams: Vec::new(),
            errors: ProblemLog::default(),
            unserved: ProblemLog::default(),
        }
    }

    pub(crate) fn add(&mut self, stream: StreamName) -> PollerLink {
        let link_cursor = watch::Sender::new(None);
        let table = watch::Sender::new(None);
        let cursor = link_cursor.subscribe();
        let link = PollerLink {
            table: table.subscribe(),
            cursor: link_cursor,
        };
        self.streams.push(PolledSender {
            stream,
            table,
            cursor,
        });
        link
    }

    /// Polls until the future is dropped.
    pub(crate) async fn run(mut self) {
        let mut backlog_due_at = Instant::now();
        loop {
            let started_at = Instant::now();
            let with_backlog = started_at >= backlog_due_at;
            let streams: Vec<_> = self
                .streams
                .iter()
                .map(|it| (it.stream.as_str(), it.cursor.borrow().clone()))
                .collect();
            let result = self.database.poll(&streams, with_backlog).await;
            match result.and_then(|poll| self.check_revision(poll)) {
                Ok(polled) => {
                    if with_backlog {
                        backlog_due_at = started_at + BACKLOG_INTERVAL;
                        self.report_backlogs(&polled);
                    }
                    for (sender, polled) in self.streams.iter().zip(polled) {
                        sender.table.send_replace(Some(polled.table));
                    }
                    sleep_until(started_at + POLL_INTERVAL).await;
                }
                Err(problem) => {
                    backlog_due_at = started_at;
                    self.report_failure(problem);
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Reports an outdated revision. Returns the streams, unless the revision is too old to send them.
    fn check_revision(&self, poll: Poll) -> Result<Vec<PolledStream>, Problem> {
        let revisions = self.sql_revisions;
        self.status
            .set_sql_warning(revisions.warning(poll.revision));
        if poll.revision < revisions.needed {
            let advice = revisions.upgrade_advice(poll.revision);
            return Err(Problem::new(NOT_INSTALLED, advice));
        }
        Ok(poll.streams)
    }

    fn report_backlogs(&mut self, polled: &[PolledStream]) {
        self.errors.clear();
        let backlogs: BTreeMap<_, _> = polled
            .iter()
            .filter_map(|it| Some((it.stream.clone(), it.backlog?)))
            .collect();
        self.status.set_poll(Ok(backlogs));

        let unserved: Vec<_> = polled
            .iter()
            .skip(self.streams.len())
            .filter(|it| {
                it.backlog
                    .is_some_and(|it| it.oldest_age >= UNSERVED_AGE_MIN)
            })
            .collect();
        if !unserved.is_empty() && self.unserved.admit("unserved") {
            for polled in unserved {
                tracing::warn!(
                    stream = polled.stream.as_str(),
                    remedy = UNSERVED_REMEDY,
                    "rows wait for a stream that this outbox does not send"
                );
            }
        }
    }

    fn report_failure(&mut self, problem: Problem) {
        self.errors.warn(None, &problem);
        self.status.set_poll(Err(problem));
        for sender in &self.streams {
            sender.table.send_replace(None);
        }
    }
}
