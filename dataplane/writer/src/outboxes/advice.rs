//! Words the advice about an outbox for the place where its pusher runs: with Secrets and annotations
//! in a Pod, and with flags elsewhere. This module performs no I/O.

use pyramid_protocol::outbox::{
    CAPTURE_BROKEN, CAPTURE_GUIDE, DATABASE, NOT_INSTALLED, NOT_LISTED, REPAIR_NEEDED,
    REVIEW_NEEDED, ROWS_EXPIRED,
};
use pyramid_protocol::pb::v1::{OutboxCause, OutboxHost, ReportOutboxRequest};
use pyramid_telemetry::commands::Command;

pub(super) const GUIDE: &str = "docs/guides/outbox.md";

/// The pusher that has sent a report.
#[derive(Clone, Copy)]
pub(super) struct Pusher<'a>(pub(super) &'a ReportOutboxRequest);

impl<'a> Pusher<'a> {
    /// Returns the name of the Pod or the machine, which `pyramid dev` lacks.
    pub(super) fn pod(self) -> &'a str {
        match self.0.host() {
            OutboxHost::Dev => "",
            OutboxHost::Pod | OutboxHost::Standalone | OutboxHost::Unspecified => &self.0.pod,
        }
    }

    fn is_in_pod(self) -> bool {
        matches!(self.0.host(), OutboxHost::Pod | OutboxHost::Unspecified)
    }

    pub(super) fn name(self) -> String {
        match self.0.host() {
            OutboxHost::Dev => "pyramid dev".to_owned(),
            OutboxHost::Standalone => format!("the pusher {}", self.0.pod),
            OutboxHost::Pod | OutboxHost::Unspecified => {
                format!("the pusher in Pod {}", self.0.pod)
            }
        }
    }

    pub(super) fn log(self) -> String {
        format!("the log of {}", self.name())
    }

    /// Returns the database. Under `pyramid dev`, one pusher can have several.
    fn database(self) -> String {
        match self.0.database_name.as_str() {
            "" => "the database".to_owned(),
            name => format!("the database ({name})"),
        }
    }

    fn url(self) -> &'static str {
        if self.is_in_pod() {
            "the Secret in the annotation pyramid.dev/outbox-secret, or pyramid.dev/outbox-url"
        } else if self.0.has_url_file {
            "the file uri of --outbox-dir"
        } else {
            "--outbox-url"
        }
    }

    fn stream_list(self) -> &'static str {
        if self.is_in_pod() {
            "the annotation pyramid.dev/outbox"
        } else {
            "--outbox"
        }
    }

    /// Returns how to get a sender for a stream whose sender has gone.
    pub(super) fn start(self) -> &'static str {
        match self.0.host() {
            OutboxHost::Dev => "Start pyramid dev with this stream in --outbox",
            OutboxHost::Standalone => "Start a pusher with this stream in --outbox",
            OutboxHost::Pod | OutboxHost::Unspecified => "Start a Pod that sends this stream",
        }
    }

    /// Explains rows of the database for another stream, which is often a misspelt name.
    pub(super) fn unserved(self, stream: &str) -> String {
        format!(
            "There are also rows for the stream \"{stream}\" in {}, which no pusher is sending. If the \
             name is wrong, correct the rows. Otherwise check that the stream exists, and is in {}; see \
             {GUIDE}#rows-for-another-stream.",
            self.database(),
            self.stream_list()
        )
    }

    /// Returns how to review the outbox of a stream, as the end of a sentence.
    fn review(self, stream: &str) -> String {
        self.run_with_database(&Command::new("outbox review", stream))
    }

    fn run_with_database(self, command: &Command) -> String {
        if self.0.host() == OutboxHost::Dev {
            format!("run {command}")
        } else {
            format!("set PYRAMID_OUTBOX_URL to the database's URL, and run {command}")
        }
    }

    /// Explains withheld rows.
    pub(super) fn withheld(self, stream: &str) -> String {
        format!(
            "Rows that the stream may already have are withheld in {}. To drop or release them, {}.",
            self.database(),
            self.review(stream)
        )
    }

    /// Explains a database that was loaded from a dump, and whose original has a running pusher.
    pub(super) fn copy(self) -> String {
        format!(
            "Nothing is sent from {}, which was loaded from a dump, while a pusher runs for its \
             original. To keep it as a copy, call pyramid_outbox_detach() in it. If it replaces the \
             original, stop the original's pushers.",
            self.database()
        )
    }

    /// Explains an error in sending to `stream`. The `cause` only matters for `DATABASE`.
    pub(super) fn error(self, stream: &str, error: &str, cause: OutboxCause) -> String {
        let database = self.database();
        let advice = match error {
            NOT_LISTED => {
                return format!(
                    "No pusher is sending the rows that {} has found for this stream in {database}. Add \
                     the stream to {}.",
                    self.name(),
                    self.stream_list()
                );
            }
            CAPTURE_BROKEN => {
                return format!(
                    "A captured table in {database} cannot be published. For the cause and the remedy, \
                     query pyramid_captures() there, or see {}, and {CAPTURE_GUIDE}#if-a-capture-fails.",
                    self.log()
                );
            }
            REPAIR_NEEDED => {
                return format!(
                    "New changes are sent, but the stream may differ from its captured table in \
                     {database}. To publish the differences, {}; see {CAPTURE_GUIDE}#repair-the-stream.",
                    self.run_with_database(&Command::new("outbox repair", stream))
                );
            }
            NOT_INSTALLED => format!(
                "Pyramid's SQL is missing, incomplete or outdated in {database}. Apply the output of \
                 `pyramid sql postgresql`, or check the database and the schema in {}. ",
                self.url()
            ),
            DATABASE => self.database_error(cause),
            REVIEW_NEEDED => format!(
                "The pusher cannot tell which rows of {database} the stream already has. To decide, {}. ",
                self.review(stream)
            ),
            ROWS_EXPIRED => format!(
                "Rows that the stream lacks have expired in {database}. If they cannot be restored, {}. ",
                self.review(stream)
            ),
            "NOT_FOUND" | "DENIED" if self.is_in_pod() => {
                "The Writer refuses the pusher, whose service account must be among the stream's \
                 appenders and readers. A new list replaces the default, so start it with \
                 {serviceAccount: \"*\"} to keep the access of the Stream's own namespace. "
                    .to_owned()
            }
            "NOT_FOUND" | "DENIED" => {
                "The Writer refuses the pusher, whose identity must be among the stream's appenders \
                 and readers. "
                    .to_owned()
            }
            _ => String::new(),
        };
        format!(
            "{advice}See {}, and {GUIDE}#if-the-outbox-stops.",
            self.log()
        )
    }

    fn database_error(self, cause: OutboxCause) -> String {
        let database = self.database();
        let url = self.url();
        match cause {
            OutboxCause::InvalidSettings => {
                format!("The database's URL or CA is missing or invalid. Check {url}. ")
            }
            OutboxCause::Unreachable => format!(
                "The pusher cannot reach {database}. Start PostgreSQL, or correct the host and the port \
                 in {url}. "
            ),
            OutboxCause::Tls => format!(
                "The pusher cannot connect to {database} with TLS. Check the CA, and sslmode in {url}. "
            ),
            OutboxCause::LoginRefused => format!(
                "PostgreSQL refuses the login to {database}. Correct the user and the password in \
                 {url}, or allow them in pg_hba.conf. "
            ),
            OutboxCause::NoDatabase => format!(
                "PostgreSQL is running, but {database} does not exist. Create it, or correct its name in \
                 {url}. "
            ),
            OutboxCause::ReadOnly => format!(
                "The pusher cannot write to {database}, which is read-only. Name the primary in {url}. "
            ),
            OutboxCause::NoPrivilege => format!(
                "The pusher's role lacks a privilege in {database}, or row-level security applies to it. \
                 As the owner of the tables, call pyramid_grant with that role and 'send'. "
            ),
            OutboxCause::Unspecified => {
                format!("The pusher cannot use {database}. Check the database, and {url}. ")
            }
        }
    }
}
