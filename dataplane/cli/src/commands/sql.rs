//! `pyramid sql` prints the migration for an application's database.

use crate::output::Output;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sql postgresql > pyramid.sql   # Add it to your migrations, or pipe it into psql
  pyramid sql mysql
  pyramid sql sqlite

To receive on PostgreSQL, a handler begins a transaction, calls pyramid_begin with the ticket of the
push, and applies the records if that returns true. It then calls pyramid_finish, commits, and
responds with the result. For MySQL and SQLite, follow the comments in the SQL. See
docs/reference/sql.md.

To send from PostgreSQL, call pyramid_publish('orders', key => ..., value => ...) in your
transaction. A pusher appends the record after the commit, if it has the flag --outbox or the
annotation pyramid.dev/outbox. See docs/guides/outbox.md.

On PostgreSQL, apply the SQL again to upgrade it. It never replaces a newer revision. With MySQL and
SQLite, apply it only once.")]
pub(crate) struct Args {
    /// Database of the application. For MariaDB, use mysql.
    #[arg(value_name = "DATABASE")]
    database: Database,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Database {
    Postgresql,
    Mysql,
    Sqlite,
}

/// Prints the SQL, regardless of `--output`.
pub(crate) fn run(args: &Args, output: &mut Output) -> anyhow::Result<()> {
    let sql = match args.database {
        Database::Postgresql => &postgresql(),
        Database::Mysql => include_str!("sql/mysql.sql"),
        Database::Sqlite => include_str!("sql/sqlite.sql"),
    };
    sql.lines().try_for_each(|line| output.line(line))?;
    output.flush()
}

/// Returns one statement, so that all parts always have the same revision.
fn postgresql() -> String {
    let positions = include_str!("sql/postgresql_positions.sql");
    include_str!("sql/postgresql.sql")
        .replace("-- include: positions\n", positions)
        .replace("-- include: outbox\n", pyramid_outbox::SQL)
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::SqlRevisions;

    #[test]
    fn migration_has_the_latest_revision() {
        let latest = SqlRevisions::BUILT_IN.latest;
        let sql = super::postgresql();
        assert!(sql.contains(&format!("own_revision CONSTANT integer := {latest};")));
        assert!(!sql.contains("-- include"));
    }
}
