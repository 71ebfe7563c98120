//! [`AppendHealth`]: whether the application's appends work, for the log, metrics and reports.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_client::append::{AppendObserver, AppendResult};
use pyramid_protocol::limits::STREAM_NAME_BYTES_MAX;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::text::truncate;
use tokio::time::Instant;

use crate::fault_log::FaultLog;

/// An append that waits for this long counts as failing. An election takes less.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// An append that is abandoned after this long has failed. Applications often have a timeout that
/// is shorter than [`WAIT_MAX`].
const ABANDONED_WAIT_MIN: Duration = Duration::from_secs(1);
/// How long a failure is reported if no append to its stream follows.
const FAILURE_TTL: Duration = Duration::from_secs(300);
/// The number of streams whose failure is remembered. An application can invent any number.
const FAILED_STREAMS_MAX: usize = 64;
/// The limit for a cause, which may quote the request.
const CAUSE_BYTES_MAX: usize = 500;

/// The waiting and the failed appends of a pusher. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppendHealth {
    appends: Arc<Mutex<RecentAppends>>,
    faults: FaultLog,
}

#[derive(Debug, Default)]
struct RecentAppends {
    next_id: u64,
    /// The appends without a result, oldest first.
    waiting: BTreeMap<u64, AppendProblem>,
    /// The streams whose last append has failed, oldest first.
    failed: VecDeque<AppendProblem>,
}

impl RecentAppends {
    fn overdue(&self) -> Option<&AppendProblem> {
        self.waiting
            .values()
            .next()
            .filter(|it| it.since.elapsed() >= WAIT_MAX)
    }
}

#[derive(Debug)]
struct AppendProblem {
    stream: String,
    since: Instant,
    /// The last error, if there was one.
    cause: Option<String>,
    /// Whether the Writer was asked to write, and not only to check a cursor.
    is_write: bool,
}

impl AppendProblem {
    fn new(stream: &str, is_write: bool) -> Self {
        let stream = truncate(stream, STREAM_NAME_BYTES_MAX).to_owned();
        Self {
            stream,
            since: Instant::now(),
            cause: None,
            is_write,
        }
    }

    fn set_cause(&mut self, refusal: &Refusal) {
        self.cause = Some(truncate(&refusal.message, CAUSE_BYTES_MAX).to_owned());
    }

    fn message(&self) -> String {
        let cause = self
            .cause
            .as_deref()
            .unwrap_or("the Writer has not responded");
        match self.stream.as_str() {
            "" => format!("appends are failing: {cause}"),
            stream => format!("appends to {} are failing: {cause}", stream.escape_debug()),
        }
    }
}

impl AppendHealth {
    /// Starts tracking an append with a qualified stream name.
    pub(crate) fn track(&self, request: &pb::AppendRequest) -> Box<dyn AppendObserver> {
        let is_check = request
            .cursor
            .as_ref()
            .is_some_and(pb::CursorUpdate::is_check);
        self.start(AppendProblem::new(&request.stream, !is_check))
    }

    fn start(&self, append: AppendProblem) -> Box<dyn AppendObserver> {
        let mut appends = self.appends.lock();
        let id = appends.next_id;
        appends.next_id += 1;
        appends.waiting.insert(id, append);
        Box::new(TrackedAppend {
            health: self.clone(),
            id,
        })
    }

    /// Records an append that the pusher has refused itself. `stream` is empty if it is unknown.
    pub(crate) fn record_refusal(&self, stream: &str, refusal: &Refusal) {
        self.start(AppendProblem::new(stream, false))
            .on_result(&Err(refusal.clone()));
    }

    /// Returns the reason why appends are failing, if they are.
    pub(crate) fn error(&self) -> Option<String> {
        let appends = self.appends.lock();
        let failed = appends
            .failed
            .back()
            .filter(|it| it.since.elapsed() < FAILURE_TTL);
        appends.overdue().or(failed).map(AppendProblem::message)
    }

    /// Logs an append that has waited for too long.
    pub(crate) fn log(&self) {
        if let Some(append) = self.appends.lock().overdue() {
            self.log_problem(append);
        }
    }

    /// Logs at most once a minute for each stream.
    fn log_problem(&self, append: &AppendProblem) {
        if self.faults.admit(&append.stream, Instant::now()) {
            tracing::warn!("{}", append.message());
        }
    }

    fn record_failure(&self, append: AppendProblem) {
        self.log_problem(&append);
        let mut appends = self.appends.lock();
        appends.failed.retain(|it| it.stream != append.stream);
        if appends.failed.len() == FAILED_STREAMS_MAX {
            appends.failed.pop_front();
        }
        appends.failed.push_back(AppendProblem {
            since: Instant::now(),
            ..append
        });
    }
}

#[derive(Debug)]
struct TrackedAppend {
    health: AppendHealth,
    id: u64,
}

impl TrackedAppend {
    fn finish(&self) -> Option<AppendProblem> {
        self.health.appends.lock().waiting.remove(&self.id)
    }
}

impl AppendObserver for TrackedAppend {
    fn on_retry(&self, cause: &Refusal) {
        if let Some(append) = self.health.appends.lock().waiting.get_mut(&self.id) {
            append.set_cause(cause);
        }
    }

    fn on_result(&self, result: &AppendResult) {
        let Some(mut append) = self.finish() else {
            return;
        };
        match result {
            // This only repeats an earlier refusal, or the request may never have left the pusher.
            Err(refusal) if matches!(refusal.reason(), Reason::SessionBroken | Reason::Invalid) => {
            }
            Err(refusal) if !is_conflict(refusal.reason()) => {
                append.set_cause(refusal);
                self.health.record_failure(append);
            }
            Ok(_) | Err(_) => {
                // The checks of a relay keep working while its output refuses all records.
                let is_resolved = |it: &AppendProblem| {
                    (it.stream.is_empty() || it.stream == append.stream)
                        && (append.is_write || !it.is_write)
                };
                self.health
                    .appends
                    .lock()
                    .failed
                    .retain(|it| !is_resolved(it));
            }
        }
    }
}

impl Drop for TrackedAppend {
    fn drop(&mut self) {
        if let Some(append) = self
            .finish()
            .filter(|it| it.since.elapsed() >= ABANDONED_WAIT_MIN)
        {
            self.health.record_failure(append);
        }
    }
}

/// Returns whether a working Writer has refused the application's own condition, cursor or producer.
fn is_conflict(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::WrongOffset
            | Reason::KeyChanged
            | Reason::AheadOfStream
            | Reason::WrongCursor
            | Reason::StreamRecreated
            | Reason::EpochChanged
            | Reason::ProducerFenced
            | Reason::OutOfOrder
            | Reason::UnknownProducer
            | Reason::WriterRecovered
    )
}

#[cfg(test)]
mod tests {
    use pyramid_client::fake_writer::request;
    use tokio::time::advance;

    use super::*;

    const TICK: Duration = Duration::from_millis(1);

    fn refuse(health: &AppendHealth, stream: &str, reason: Reason) {
        health.record_refusal(stream, &Refusal::new(reason, "cause"));
    }

    fn succeed(health: &AppendHealth, stream: &str) {
        health
            .track(&request(stream, "x"))
            .on_result(&Ok(pb::Appended::default()));
    }

    #[tokio::test(start_paused = true)]
    async fn failure_lasts_until_its_stream_works_or_it_expires() {
        let health = AppendHealth::default();
        refuse(&health, "a", Reason::WrongOffset);
        assert_eq!(health.error(), None);
        refuse(&health, "a", Reason::KeyChanged);
        assert_eq!(health.error(), None);
        refuse(&health, "a", Reason::WrongCursor);
        refuse(&health, "a", Reason::Invalid);
        assert_eq!(health.error(), None);
        refuse(&health, "a", Reason::Denied);
        refuse(&health, "a", Reason::SessionBroken);
        succeed(&health, "b");
        assert_eq!(health.error().unwrap(), "appends to a are failing: cause");
        succeed(&health, "a");
        assert_eq!(health.error(), None);

        refuse(&health, "a", Reason::WalFull);
        advance(FAILURE_TTL - TICK).await;
        assert!(health.error().is_some());
        advance(TICK).await;
        assert_eq!(health.error(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn check_of_a_cursor_does_not_hide_a_failed_write() {
        let cursor = Some(pb::CursorUpdate::default());
        let check = pb::AppendRequest {
            stream: "a".to_owned(),
            cursor,
            ..Default::default()
        };
        for (failed, remains) in [(check.clone(), false), (request("a", "x"), true)] {
            let health = AppendHealth::default();
            health
                .track(&failed)
                .on_result(&Err(Refusal::new(Reason::Closed, "cause")));
            health.track(&check).on_result(&Ok(pb::Appended::default()));
            assert_eq!(health.error().is_some(), remains);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_append_is_failing_after_ten_seconds() {
        let health = AppendHealth::default();
        let append = health.track(&request("a", "x"));
        advance(WAIT_MAX - TICK).await;
        assert_eq!(health.error(), None);
        advance(TICK).await;
        let silent = "appends to a are failing: the Writer has not responded";
        assert_eq!(health.error().unwrap(), silent);
        append.on_retry(&Refusal::new(Reason::NotLeader, "no leader"));
        assert_eq!(
            health.error().unwrap(),
            "appends to a are failing: no leader"
        );
        append.on_result(&Ok(pb::Appended::default()));
        drop(append);
        assert_eq!(health.error(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn append_that_is_abandoned_late_has_failed() {
        let health = AppendHealth::default();
        for (wait, has_failed) in [
            (ABANDONED_WAIT_MIN - TICK, false),
            (ABANDONED_WAIT_MIN, true),
        ] {
            let append = health.track(&request("a", "x"));
            advance(wait).await;
            drop(append);
            assert_eq!(health.error().is_some(), has_failed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_latest_failed_streams_are_remembered() {
        let health = AppendHealth::default();
        for stream in 0..=FAILED_STREAMS_MAX {
            refuse(&health, &stream.to_string(), Reason::NotFound);
        }
        for stream in 2..=FAILED_STREAMS_MAX {
            succeed(&health, &stream.to_string());
        }
        assert_eq!(health.error().unwrap(), "appends to 1 are failing: cause");
        succeed(&health, "1");
        assert_eq!(health.error(), None);
    }
}
