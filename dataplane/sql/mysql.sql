-- Pyramid's positions, for MySQL and MariaDB. Apply this file as a migration.
-- Apply it only once. This file cannot notice that the table was dropped, and with a new, empty table,
-- your handler applies every record again.
--
-- Handle each push in one transaction. Your own tables must use InnoDB too.
--
-- 1. Limit idle time to the push's timeout_ms, and lock waits to half of it, both rounded up to seconds.
--    Set both variables back to DEFAULT before the connection returns to a pool.
--      SET SESSION wait_timeout = <seconds>, innodb_lock_wait_timeout = <half>
-- 2. Begin the transaction. Under autocommit, the last of these statements fails.
--      START TRANSACTION
--      SAVEPOINT needs_a_transaction
--      RELEASE SAVEPOINT needs_a_transaction
-- 3. Read the stored position without a lock. Unless it equals the push's `base`, roll back, and
--    respond with the stored position.
--      SELECT nullif(position, '') FROM pyramid_positions WHERE name = <cursor>
-- 4. Lock the position, and compare again as in step 3. The insert ensures that there is a row to lock.
--      INSERT INTO pyramid_positions VALUES (<cursor>, '') ON DUPLICATE KEY UPDATE name = name
--      SELECT nullif(position, '') FROM pyramid_positions WHERE name = <cursor> FOR UPDATE
-- 5. Apply the records between these statements. The RELEASE fails if the transaction has ended.
--      SAVEPOINT same_transaction
--      RELEASE SAVEPOINT same_transaction
-- 6. Store each entry of the push's `positions`. Do this last: if your code commits too early, records
--    are then repeated instead of lost.
--      INSERT INTO pyramid_positions VALUES (<name>, <position>) ON DUPLICATE KEY UPDATE position = <position>
-- 7. Commit. Roll back after any error, and to reject a record.
--
-- These steps cannot limit how long a statement or the whole transaction runs. See
-- docs/reference/sql.md.

CREATE TABLE IF NOT EXISTS pyramid_positions (
    name VARBINARY(1024) PRIMARY KEY,  -- The cursor of a push, which is case-sensitive.
    position VARCHAR(64) NOT NULL      -- STREAM_ID:EPOCH:OFFSET
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;
