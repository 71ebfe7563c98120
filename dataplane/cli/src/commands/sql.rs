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
    let sql = pyramid_sql::migration(match args.database {
        Database::Postgresql => pyramid_sql::Database::Postgresql,
        Database::Mysql => pyramid_sql::Database::Mysql,
        Database::Sqlite => pyramid_sql::Database::Sqlite,
    });
    sql.lines().try_for_each(|line| output.line(line))?;
    output.flush()
}
