//! Decides when a stopping pusher may exit. The pusher should first send the rows that were waiting
//! at the stop, but not the rows that other Pods publish later. This module performs no I/O.

use std::time::Duration;

use pyramid_protocol::outbox::COUNTED_ROWS_MAX;
use tokio::time::Instant;

use crate::problem::Problem;
use crate::status::SenderProgress;

/// A pusher that another Pod replaces gives up on a stream that has not advanced for this long.
/// Electing a new leader of the Writer takes less time.
const STALL_TIME_MAX: Duration = Duration::from_secs(10);

impl SenderProgress {
    /// Returns whether a poll has shown that the stream has all rows from before `stopped_at`.
    pub(crate) fn is_finished(&self, stopped_at: Instant) -> bool {
        self.backlog.is_some_and(|(backlog, polled_at)| {
            // Rows are sent in order. If the oldest unsent row was published after the stop, all
            // rows from before the stop are sent.
            let since_stop = polled_at.checked_duration_since(stopped_at);
            since_stop.is_some_and(|it| backlog.rows == 0 || backlog.oldest_age < it)
        })
    }

    /// Returns whether it is worth waiting for a stream that is not finished.
    pub(crate) fn may_advance(&self, stopped_at: Instant, now: Instant) -> bool {
        let error = self.error.as_ref().filter(|(_, at)| *at >= stopped_at);
        let is_retryable =
            |it: &Problem| it.is_transient() || (it.reason == "DATABASE" && self.has_connected);
        let has_failed = error.is_some_and(|(it, _)| !is_retryable(it));
        let is_counted = self.backlog.is_none_or(|(_, at)| at >= stopped_at);
        let advanced_at = self.advanced_at.map_or(stopped_at, |it| it.max(stopped_at));
        now < advanced_at + STALL_TIME_MAX && !((has_failed || self.is_paused) && is_counted)
    }

    /// Logs the number of unsent rows. If the pusher `is_exiting`, the line is a warning with the
    /// cause.
    pub(crate) fn log(&self, is_exiting: bool) {
        let stream = self.stream.as_str();
        let rows = match self.backlog.map(|(it, _)| it.rows) {
            None => "unknown".to_owned(),
            Some(rows @ COUNTED_ROWS_MAX..) => format!("{rows} or more"),
            Some(rows) => rows.to_string(),
        };
        if !is_exiting {
            tracing::info!(stream, rows, "the outbox is sending its last rows");
            return;
        }
        let cause = match &self.error {
            _ if self.is_paused => "the outbox is paused",
            Some((problem, _)) => &problem.message,
            None => "the Writer or the database was too slow",
        };
        tracing::warn!(
            stream,
            rows,
            cause,
            guide = "docs/guides/outbox.md#publish-from-a-job",
            "the outbox stops with unsent rows, which wait for another Pod"
        );
        if let Some((problem, _)) = self.error.as_ref().filter(|_| !self.is_paused) {
            problem.warn_of_commands(Some(stream));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Backlog;

    const SECOND: Duration = Duration::from_secs(1);

    fn polled(rows: u64, oldest_age: Duration, at: Instant) -> SenderProgress {
        let backlog = Backlog {
            rows,
            oldest_age,
            lost_transactions: 0,
            withheld_rows: 0,
            backfill: None,
        };
        SenderProgress {
            stream: "orders".to_owned(),
            backlog: Some((backlog, at)),
            is_paused: false,
            error: None,
            advanced_at: None,
            has_connected: true,
        }
    }

    #[test]
    fn only_rows_from_before_the_stop_are_owed() {
        let before = Instant::now();
        let stop = before + SECOND;
        let after = stop + SECOND;
        let is_finished = |rows, age, at| polled(rows, age, at).is_finished(stop);
        assert!(!is_finished(0, Duration::ZERO, before));
        assert!(is_finished(0, Duration::ZERO, after));
        assert!(is_finished(500, SECOND / 2, after));
        assert!(!is_finished(1, SECOND, after));
    }

    #[test]
    fn progress_extends_the_wait() {
        let stop = Instant::now();
        let mut progress = polled(5, SECOND, stop);
        assert!(progress.may_advance(stop, stop + STALL_TIME_MAX - SECOND));
        assert!(!progress.may_advance(stop, stop + STALL_TIME_MAX));
        progress.advanced_at = Some(stop + SECOND);
        assert!(progress.may_advance(stop, stop + STALL_TIME_MAX));
    }

    #[test]
    fn pause_or_new_lasting_error_ends_the_wait() {
        let before = Instant::now();
        let stop = before + SECOND;
        let may_advance = |reason, at| {
            let error = Some((Problem::new(reason, ""), at));
            let progress = SenderProgress {
                error,
                ..polled(5, SECOND, stop)
            };
            progress.may_advance(stop, stop)
        };
        assert!(may_advance("DENIED", before));
        assert!(may_advance("UNAVAILABLE", stop) && may_advance("DATABASE", stop));
        assert!(!may_advance("DENIED", stop));
        let paused = |at| SenderProgress {
            is_paused: true,
            ..polled(5, SECOND, at)
        };
        assert!(paused(before).may_advance(stop, stop));
        assert!(!paused(stop).may_advance(stop, stop));
    }
}
