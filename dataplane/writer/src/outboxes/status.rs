//! Judges one outbox, and explains the result. The Stream's status, the CLI and the console all show
//! these texts. This module performs no I/O.

use std::time::Duration;

use pyramid_protocol::outbox::{
    CAPTURE_GUIDE, COUNTED_ROWS_MAX, PAUSE_CURSOR, REVIEW_NEEDED, ROWS_EXPIRED, WITHHELD_ROWS_MAX,
    is_transient,
};
use pyramid_protocol::pb::v1::{self as pb, OutboxCause, OutboxState};
use pyramid_runtime::millis;
use pyramid_telemetry::commands::Command;

use super::advice::{GUIDE, Pusher};

/// What the leader knows about the outbox of one database.
pub(super) struct Outbox<'a> {
    pub(super) stream: &'a str,
    /// The name of its cursor, or empty if the stream has no such cursor.
    pub(super) cursor: &'a str,
    /// The last report, and its age.
    pub(super) report: Option<(&'a pb::ReportOutboxRequest, Duration)>,
    /// The reason why rows cannot be sent, or empty, and the cause.
    pub(super) error: (&'a str, OutboxCause),
    /// Whether no Pod is reporting.
    pub(super) has_gone: bool,
    /// Whether the database was loaded from a dump, and a pusher runs for its original.
    pub(super) is_copy: bool,
    pub(super) is_paused: bool,
}

/// One thing that is wrong: a few words for the summary, and a sentence for the message.
struct Finding {
    summary: String,
    advice: String,
}

impl Outbox<'_> {
    pub(super) fn state(&self) -> OutboxState {
        let is_unserved = self.unserved().is_some();
        // The next run of a Job would have the same error, unless that error is transient.
        let is_failing = |error| !self.has_gone || !is_transient(error);
        if self.error().is_some_and(is_failing) {
            OutboxState::Failing
        } else if self.backlog().is_some_and(|it| it.lost_transactions > 0) {
            OutboxState::LostTransactions
        } else if is_unserved || (self.late_rows().is_some() && !self.is_paused) {
            OutboxState::RowsWaiting
        } else if self.is_paused {
            OutboxState::Paused
        } else if self.backlog().is_some_and(|it| it.withheld_rows > 0) {
            OutboxState::RowsWithheld
        } else if self.has_gone {
            OutboxState::NoSender
        } else if self.backlog().is_none() || self.uncounted_place().is_some() {
            OutboxState::RowsUnknown
        } else if self.backlog().is_some_and(|it| it.backfill.is_some()) {
            OutboxState::Backfilling
        } else {
            OutboxState::Sending
        }
    }

    pub(super) fn to_status(&self) -> pb::OutboxStatus {
        let findings = [
            self.error_finding(),
            self.copy_finding(),
            self.pause_finding(),
            self.sender_finding(),
            self.rows_finding(),
            self.unserved_finding(),
            self.loss_finding(),
            self.withheld_finding(),
            self.backfill_finding(),
            self.unknown_finding(),
        ];
        let findings = findings.into_iter().flatten();
        let (mut words, advice): (Vec<_>, Vec<_>) =
            findings.map(|it| (it.summary, it.advice)).unzip();
        let state = self.state();
        if state == OutboxState::Sending && !self.is_copy {
            words.insert(0, "sending".to_owned());
        }
        let advice: Vec<_> = advice.into_iter().filter(|it| !it.is_empty()).collect();
        pb::OutboxStatus {
            state: state.into(),
            summary: words.join(", "),
            message: advice.join(" "),
            cursor: self.cursor.to_owned(),
            pod: self.pusher().map_or("", Pusher::pod).to_owned(),
            report_age_ms: self.report.map(|(_, age)| millis(age)),
            error: self.error().unwrap_or_default().to_owned(),
            backlog: self.backlog().map(|it| self.aged(it)),
            cause: self.error().map_or(0, |_| self.error.1.into()),
        }
    }

    fn pusher(&self) -> Option<Pusher<'_>> {
        self.report.map(|(it, _)| Pusher(it))
    }

    /// Errors are expected during a pause, for example while a dump is loaded.
    fn error(&self) -> Option<&str> {
        let (error, _) = self.error;
        (!error.is_empty() && !self.is_paused).then_some(error)
    }

    fn backlog(&self) -> Option<pb::OutboxBacklog> {
        self.report?.0.backlog
    }

    fn late_rows(&self) -> Option<pb::OutboxBacklog> {
        let is_late =
            |it: &pb::OutboxBacklog| self.has_gone || self.error().is_some() || it.is_late();
        self.backlog()
            .filter(|it| it.unsent_rows > 0 && is_late(it))
    }

    fn unserved(&self) -> Option<(&str, pb::OutboxBacklog)> {
        let (report, _) = self.report?;
        Some((&report.unserved_stream, report.unserved_backlog?))
    }

    fn uncounted_place(&self) -> Option<&str> {
        Some(self.report?.0.uncounted_place.as_str()).filter(|it| !it.is_empty())
    }

    fn aged(&self, backlog: pb::OutboxBacklog) -> pb::OutboxBacklog {
        let report = self.report.filter(|_| backlog.unsent_rows > 0);
        let report_age_ms = report.map_or(0, |(_, age)| millis(age));
        pb::OutboxBacklog {
            oldest_age_ms: backlog.oldest_age_ms.saturating_add(report_age_ms),
            ..backlog
        }
    }

    fn rows_text(&self, backlog: pb::OutboxBacklog) -> String {
        let age = Duration::from_millis(self.aged(backlog).oldest_age_ms);
        let rows = count(backlog.unsent_rows, "row");
        format!("{rows} waiting for {}", format_age(age))
    }

    fn removal(&self, cursor: &str) -> Command {
        Command::new("stream cursor rm", self.stream).operand(cursor)
    }

    fn error_finding(&self) -> Option<Finding> {
        let error = self.error()?;
        let advice = self.pusher()?.error(self.stream, error, self.error.1);
        let summary = format!("failing with {error}");
        Some(Finding { summary, advice })
    }

    fn copy_finding(&self) -> Option<Finding> {
        let pusher = self.pusher().filter(|_| self.is_copy)?;
        Some(Finding {
            summary: "an undetached copy".to_owned(),
            advice: pusher.copy(),
        })
    }

    fn pause_finding(&self) -> Option<Finding> {
        self.is_paused.then(|| Finding {
            summary: "paused".to_owned(),
            advice: format!("To resume, run {}.", self.removal(PAUSE_CURSOR)),
        })
    }

    fn sender_finding(&self) -> Option<Finding> {
        let removal = match self.cursor {
            "" => " The report names no cursor of this stream, so it ends after a day.".to_owned(),
            name => format!(
                " If the database is gone for good, run {}.",
                self.removal(name)
            ),
        };
        let (summary, last, start) = match self.report {
            Some((report, age)) => (
                format!("no sender for {}", format_age(age)),
                format!("The last report is from {}", Pusher(report).name()),
                Pusher(report).start(),
            ),
            None => (
                "no sender".to_owned(),
                "No pusher has reported to the Writer's current leader".to_owned(),
                "Start the pusher whose outbox lists this stream",
            ),
        };
        let advice = format!(
            "{last}, so newer rows would wait unseen. {start}, or look into the view \
             pyramid_outbox_unarchived. If such a pusher is already running, see its log.{removal}"
        );
        self.has_gone.then_some(Finding { summary, advice })
    }

    fn rows_finding(&self) -> Option<Finding> {
        let summary = self.rows_text(self.late_rows()?);
        let advice = if self.error().is_some() || self.is_paused || self.has_gone {
            String::new()
        } else {
            let log = self.pusher()?.log();
            format!("If the rows do not get fewer, see {log}.")
        };
        Some(Finding { summary, advice })
    }

    fn unserved_finding(&self) -> Option<Finding> {
        let (stream, backlog) = self.unserved()?;
        Some(Finding {
            summary: format!("stream {stream} has {}", self.rows_text(backlog)),
            advice: self.pusher()?.unserved(stream),
        })
    }

    fn loss_finding(&self) -> Option<Finding> {
        let lost = self.backlog()?.lost_transactions;
        (lost > 0).then(|| Finding {
            summary: count(lost, "lost transaction"),
            advice: format!(
                "The stream has records whose transactions the database has lost; see \
                 {GUIDE}#deal-with-lost-transactions."
            ),
        })
    }

    fn withheld_finding(&self) -> Option<Finding> {
        let summary = match self.backlog()?.withheld_rows {
            0 => return None,
            WITHHELD_ROWS_MAX.. => format!("{WITHHELD_ROWS_MAX}+ rows withheld"),
            rows => format!("{} withheld", count(rows, "row")),
        };
        let advice = match self.error() {
            // The advice for these errors has the same command.
            Some(REVIEW_NEEDED | ROWS_EXPIRED) => String::new(),
            Some(_) | None => self.pusher()?.withheld(self.stream),
        };
        Some(Finding { summary, advice })
    }

    fn backfill_finding(&self) -> Option<Finding> {
        let backfill = self.backlog()?.backfill?;
        let rows = match backfill.estimated_rows {
            total if total > backfill.rows => format!("{} of about {total}", backfill.rows),
            _ => backfill.rows.to_string(),
        };
        Some(if backfill.is_paused {
            Finding {
                summary: format!("backfill paused at {rows} rows"),
                advice: format!(
                    "The stream lacks old rows of a captured table. To resume, raise backfill_share; see \
                     {CAPTURE_GUIDE}#the-backfill."
                ),
            }
        } else {
            Finding {
                summary: format!("backfilling at {rows} rows"),
                advice: String::new(),
            }
        })
    }

    fn unknown_finding(&self) -> Option<Finding> {
        if self.report?.0.is_starting && self.error().is_none() && !self.has_gone {
            return Some(Finding {
                summary: "starting".to_owned(),
                advice: String::new(),
            });
        }
        let advice = match self.uncounted_place() {
            _ if self.has_gone => return None,
            Some(place) => format!(
                "The pusher cannot count the database's rows in the {place}; see \
                 {GUIDE}#rows-that-cannot-be-counted."
            ),
            None if self.backlog().is_some() => return None,
            None if self.error().is_some() || self.is_paused => String::new(),
            None => format!(
                "The database has not answered {} lately; see {GUIDE}#the-load-on-your-database.",
                self.pusher()?.name()
            ),
        };
        let summary = "rows unknown".to_owned();
        Some(Finding { summary, advice })
    }
}

fn count(number: u64, noun: &str) -> String {
    match number {
        1 => format!("1 {noun}"),
        COUNTED_ROWS_MAX.. => format!("10,000 or more {noun}s"),
        _ => format!("{number} {noun}s"),
    }
}

/// Formats an age in one unit, so that a status that shows it rarely changes.
fn format_age(age: Duration) -> String {
    match age.as_secs() {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ ..7_200 => format!("{}m", seconds / 60),
        seconds @ ..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}
