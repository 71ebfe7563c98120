//! Assembles the text that `pyramid sql` prints.

use crate::REVISION;

/// A database for which Pyramid has SQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Database {
    /// PostgreSQL 13 or later.
    Postgresql,
    /// MySQL or MariaDB.
    Mysql,
    /// `SQLite`.
    Sqlite,
}

/// Pairs each path under `postgresql/` with the text of its file.
macro_rules! parts {
    ($($path:literal,)*) => {
        &[$(($path, include_str!(concat!("../postgresql/", $path)))),*]
    };
}

/// The files that `migration.sql` and its parts include, each with a line `-- include: PATH`.
const PARTS: &[(&str, &str)] = parts![
    "api.sql",
    "capture/backfill.sql",
    "capture/changes.sql",
    "capture/define.sql",
    "capture/repair.sql",
    "capture/state.sql",
    "check_schema.sql",
    "grant.sql",
    "install/checks.sql",
    "install/create_table.sql",
    "install/digest.sql",
    "install/function_settings.sql",
    "install/privileges.sql",
    "outbox/batches.sql",
    "outbox/catch_up.sql",
    "outbox/cause.sql",
    "outbox/chain.sql",
    "outbox/erase.sql",
    "outbox/expire.sql",
    "outbox/identity.sql",
    "outbox/meter.sql",
    "outbox/poll.sql",
    "outbox/publish.sql",
    "outbox/repair.sql",
    "outbox/review.sql",
    "outbox/tables.sql",
    "outbox/triggers.sql",
    "outbox/upgrade.sql",
    "outbox/wait.sql",
    "outbox/withhold.sql",
    "positions/edit.sql",
    "positions/guard.sql",
    "positions/locks.sql",
    "positions/push.sql",
    "positions/start.sql",
    "positions/table.sql",
    "schema.sql",
];

/// Returns the migration for a database. The migration for PostgreSQL is one statement, so that all of
/// its parts always have the same revision.
#[must_use]
pub fn migration(database: Database) -> String {
    match database {
        Database::Postgresql => fill_in(&expand(include_str!("../postgresql/migration.sql"))),
        Database::Mysql => include_str!("../mysql.sql").to_owned(),
        Database::Sqlite => include_str!("../sqlite.sql").to_owned(),
    }
}

/// Fills in the revision, and shortens the placeholder that the migration replaces with the schema.
fn fill_in(text: &str) -> String {
    text.replace("@revision@", &REVISION.to_string())
        .replace("@schema@", "@@")
}

/// Replaces each line that includes a part with the text of that part, without the part's comments.
fn expand(text: &str) -> String {
    let expand_line = |line: &str| {
        let included = line.trim_end().strip_prefix("-- include: ");
        let part = PARTS.iter().find(|(path, _)| Some(*path) == included);
        part.map_or_else(|| line.to_owned(), |(_, part)| expand_part(part))
    };
    text.split_inclusive('\n').map(expand_line).collect()
}

/// Users keep the migration among their own files, so a part loses its comments and its indentation.
fn expand_part(part: &str) -> String {
    let text = expand(part);
    let lines = text.lines().map(str::trim_start);
    lines
        .filter(|line| !line.is_empty() && !line.starts_with("--"))
        .flat_map(|line| {
            [
                line.split_once("  -- ")
                    .map_or(line, |(code, _)| code.trim_end()),
                "\n",
            ]
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migration_has_every_part_and_the_revision() {
        let sql = migration(Database::Postgresql);
        for (path, part) in PARTS {
            assert!(sql.contains(&fill_in(&expand_part(part))), "{path}");
        }
        assert!(!sql.contains("-- include"));
        assert!(sql.contains(&format!("own_revision CONSTANT integer := {REVISION};")));
    }
}
