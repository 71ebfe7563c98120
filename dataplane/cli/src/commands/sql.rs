//! `pyramid sql` prints the SQL with which a handler stores its positions.

use crate::output::Output;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sql postgresql > pyramid.sql   # Add it to your migrations, or pipe it into psql
  pyramid sql mysql
  pyramid sql sqlite

The SQL creates the table pyramid_positions, and its comments show how to handle a push.
With MySQL and SQLite, apply it only once. With PostgreSQL, a handler begins a transaction, calls
pyramid_begin and pyramid_advance, applies the records if the position matched, calls
pyramid_finish, and commits. See docs/reference/sql.md.")]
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
        Database::Postgresql => include_str!("sql/postgresql.sql"),
        Database::Mysql => include_str!("sql/mysql.sql"),
        Database::Sqlite => include_str!("sql/sqlite.sql"),
    };
    sql.lines().try_for_each(|line| output.line(line))?;
    output.flush()
}
