//! The revision of the SQL for PostgreSQL.

/// The revision that this build prints, and that its pusher needs. A pusher also works with a later
/// revision, because a rollout and a rollback need that.
pub const REVISION: u32 = 2;

/// Returns why a pusher waits on a database with the older revision `installed`, and the command
/// that upgrades the database.
#[must_use]
pub fn upgrade_advice(installed: u32) -> String {
    format!(
        "the database has revision {installed} of Pyramid's SQL, but this pusher needs revision \
         {REVISION}; with the pusher's own release of the CLI, run `pyramid sql postgresql | psql --set \
         ON_ERROR_STOP=1 \"$DATABASE_URL\"`, or see docs/guides/upgrade.md#upgrade-the-sql"
    )
}
