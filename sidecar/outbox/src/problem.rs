//! [`Problem`]: why an outbox cannot send, and how that is logged.

use std::ops::Range;
use std::time::Duration;

use pyramid_protocol::outbox::{DATABASE, REVIEW_NEEDED, is_transient};
use pyramid_protocol::pb::v1::{OutboxCause, Reason, Refusal};
use pyramid_telemetry::{commands, log_commands};
use tokio::time::Instant;
use tracing::Level;

const GUIDE: &str = "docs/guides/outbox.md#if-the-outbox-stops";

/// The time after which a lasting problem is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// An error that keeps rows from being sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// A stable name, such as `ROW_INVALID` or the reason of a Writer's refusal.
    pub reason: &'static str,
    /// The cause of the reason `DATABASE`, if it is known.
    pub cause: OutboxCause,
    /// What has happened and what to do. It contains no credentials.
    pub message: String,
    /// The statements or shell commands that the message calls "command 1", "command 2" and so on.
    pub commands: Vec<String>,
}

impl Problem {
    pub(crate) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            reason,
            cause: OutboxCause::Unspecified,
            message: message.into(),
            commands: Vec::new(),
        }
    }

    pub(crate) fn of_database(cause: OutboxCause, message: impl Into<String>) -> Self {
        Self {
            cause,
            ..Self::new(DATABASE, message)
        }
    }

    pub(crate) fn changed_during_review() -> Self {
        let message = "the outbox or the stream has changed during the review; repeat the command";
        Self::new(REVIEW_NEEDED, message)
    }

    pub(crate) fn with_commands(mut self, commands: impl IntoIterator<Item = String>) -> Self {
        self.commands.extend(commands);
        self
    }

    /// Moves commands out of the message. `found` has the place and the text of each, in order.
    pub(crate) fn extract_commands(mut self, found: Vec<(Range<usize>, String)>) -> Self {
        for (index, (place, _)) in found.iter().enumerate().rev() {
            let name = format!("command {}", index + 1);
            self.message.replace_range(place.clone(), &name);
        }
        self.with_commands(found.into_iter().map(|(_, command)| command))
    }

    /// Returns whether the problem normally ends by itself within seconds.
    pub(crate) fn is_transient(&self) -> bool {
        is_transient(self.reason)
    }

    /// Logs the commands. It must follow each warning that has the message.
    pub(crate) fn warn_of_commands(&self, stream: Option<&str>) {
        log_commands!(Level::WARN, &self.commands, stream, reason = self.reason);
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        let problem = Self::new(refusal.reason().as_str_name(), refusal.message.as_str());
        // Other refusals only mention commands, without their arguments.
        if !matches!(refusal.reason(), Reason::Denied | Reason::CursorsLost) {
            return problem;
        }
        let texts = commands::in_backticks(&refusal.message).map(str::to_owned);
        let places = commands::find(&refusal.message).into_iter();
        problem.extract_commands(places.zip(texts).collect())
    }
}

impl From<std::io::Error> for Problem {
    fn from(error: std::io::Error) -> Self {
        let message =
            format!("sort in a temporary file: {error}; set TMPDIR to a directory with room");
        Self::new(REVIEW_NEEDED, message)
    }
}

impl From<pyramid_client::connection::Error> for Problem {
    fn from(error: pyramid_client::connection::Error) -> Self {
        error.into_refusal().into()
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
            problem.warn_of_commands(stream);
        }
    }

    /// Logs a problem of the database that a normal start can have.
    pub(crate) fn info(&mut self, problem: &Problem) {
        let reason = problem.reason;
        if self.admit(reason) {
            let error = problem.message.as_str();
            tracing::info!(reason, error, guide = GUIDE, "the outbox cannot send");
            log_commands!(Level::INFO, &problem.commands, reason);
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
            log_commands!(Level::ERROR, &problem.commands, stream, reason);
        }
    }

    /// Forgets the current problem, so that the next problem is logged at once.
    pub(crate) fn clear(&mut self) {
        self.last = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_a_refusal_leave_its_message() {
        let message = r"run `pyramid a 'it'\''s'` if so, and otherwise `pyramid b`";
        let expected = Problem::new("DENIED", "run command 1 if so, and otherwise command 2")
            .with_commands([r"pyramid a 'it'\''s'", "pyramid b"].map(str::to_owned));
        assert_eq!(
            Problem::from(Refusal::new(Reason::Denied, message)),
            expected
        );
    }
}
