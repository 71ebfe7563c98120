//! Assembles the text that `pyramid sql` prints.

use crate::REVISION;

/// A database for which Pyramid has SQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Database {
    /// PostgreSQL 13 or later.
    Postgresql,
    /// MySQL or MariaDB.
    Mysql,
    /// SQLite.
    Sqlite,
}

/// Pairs each path under `postgresql/` with the text of its file.
macro_rules! parts {
    ($($path:literal,)*) => {
        &[$(($path, include_str!(concat!("../postgresql/", $path)))),*]
    };
}

/// The files that `migration.sql` includes, each with a line `-- include: PATH`.
const PARTS: &[(&str, &str)] = parts![
    "positions/api.sql",
    "positions/locks.sql",
    "positions/guard.sql",
    "outbox/tables.sql",
    "outbox/publish.sql",
    "outbox/triggers.sql",
    "outbox/identity.sql",
    "outbox/chain.sql",
    "outbox/batches.sql",
    "outbox/expire.sql",
    "outbox/poll.sql",
    "outbox/repair.sql",
    "outbox/settings.sql",
];

/// Returns the migration for a database. The migration for PostgreSQL is one statement, so that all of
/// its parts always have the same revision.
#[must_use]
pub fn migration(database: Database) -> String {
    match database {
        Database::Postgresql => postgresql(),
        Database::Mysql => include_str!("../mysql.sql").to_owned(),
        Database::Sqlite => include_str!("../sqlite.sql").to_owned(),
    }
}

fn postgresql() -> String {
    let mut sql = include_str!("../postgresql/migration.sql").to_owned();
    for (path, part) in PARTS {
        sql = sql.replace(&format!("-- include: {path}\n"), part);
    }
    sql.replace("@revision@", &REVISION.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migration_has_each_part_once() {
        let sql = migration(Database::Postgresql);
        for (path, part) in PARTS {
            assert_eq!(sql.matches(part).count(), 1, "{path}");
        }
        assert!(!sql.contains("-- include"));
    }
}
