-- Pyramid's positions, for SQLite. Apply this file as a migration.
--
-- Handle each push in one transaction, on a connection that nothing else uses at that time.
-- Give it a busy timeout of a few seconds, which limits the wait for the lock.
--
-- 1. Lock the whole database. No other database does that here, so do not port this form.
--      BEGIN IMMEDIATE
-- 2. Compare. Unless the result is `base`, roll back and respond with it.
--      SELECT position FROM pyramid_positions WHERE name = :cursor
-- 3. Store each entry of `positions`.
--      REPLACE INTO pyramid_positions VALUES (:name, :position)
-- 4. Apply the records and commit. Roll back after any error, and to reject a record.
--
-- This cannot bound how long a process that hangs keeps the lock. See docs/reference/sql.md.

CREATE TABLE IF NOT EXISTS pyramid_positions (name TEXT PRIMARY KEY, position TEXT NOT NULL);
