//! The problems of a database that lacks the SQL that this pusher needs.

use pyramid_protocol::outbox::NOT_INSTALLED;
use pyramid_sql::REVISION;
use pyramid_telemetry::terminal::shell_quote;

use crate::problem::Problem;

pub(super) const INSTALL: &str =
    "apply the output of `pyramid sql postgresql`, unless a dump is still being loaded";

/// Returns the problem of an outbox whose SQL has the older revision `installed`.
pub(super) fn outdated(schema: &str, installed: u32) -> Problem {
    not_installed(&format!(
        "the database has revision {installed} of Pyramid's SQL, but this pusher needs revision \
         {REVISION}; with the pusher's own release of the CLI, run command 1, or see \
         docs/guides/upgrade.md#upgrade-the-sql"
    ))
    .with_commands([migration_command(schema)])
}

/// Returns the problem of an outbox whose schema has got the new name `schema`.
pub(super) fn renamed(schema: &str) -> Problem {
    not_installed(&format!(
        "the outbox's schema was renamed to {schema}; to apply Pyramid's SQL there again, run command 1"
    ))
    .with_commands([migration_command(schema)])
}

fn migration_command(schema: &str) -> String {
    format!(
        "pyramid sql postgresql | psql --set ON_ERROR_STOP=1 --single-transaction --command {} \
         --file - \"$DATABASE_URL\"",
        shell_quote(&format!("SET LOCAL search_path = {schema}"))
    )
}

pub(super) fn not_installed(message: &str) -> Problem {
    Problem::new(NOT_INSTALLED, message)
}

pub(super) fn unexpected(column: &str) -> Problem {
    not_installed(&format!(
        "the outbox has returned an unexpected column {column}; {INSTALL}"
    ))
}
