//! `pyramid sql` prints the migration for an application's database.

use crate::output::Output;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sql postgresql > pyramid.sql   # Add it to your migrations, or pipe it into psql
  pyramid sql mysql
  pyramid sql sqlite

To receive, a handler stores its positions in the table pyramid_positions, as the comments in the
SQL show. With PostgreSQL, it begins a transaction, calls pyramid_begin and pyramid_advance, applies
the records if the position matched, calls pyramid_finish, and commits. See docs/reference/sql.md.

To send from PostgreSQL, call pyramid_publish('orders', key => ..., value => ...) in your
transaction. A pusher appends the record after the commit, if it has the flag --outbox or the
annotation pyramid.dev/outbox. See docs/guides/outbox.md.

The SQL for PostgreSQL can be applied again. With MySQL and SQLite, apply it only once.")]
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
    let parts: &[&str] = match args.database {
        Database::Postgresql => &[include_str!("sql/postgresql.sql"), pyramid_outbox::SQL],
        Database::Mysql => &[include_str!("sql/mysql.sql")],
        Database::Sqlite => &[include_str!("sql/sqlite.sql")],
    };
    let sql = parts.join("\n");
    sql.lines().try_for_each(|line| output.line(line))?;
    output.flush()
}
