-- Pyramid's positions, for MySQL and MariaDB. Apply this file as a migration.
-- Apply it only once. It cannot notice that the table was dropped, and with an empty table,
-- every record is applied again.
--
-- Handle each push in one transaction. Your own tables must use InnoDB too.
--
-- 1. Limit idle time to timeout_ms, and lock waits to half of it, both rounded up to seconds.
--    Set them back to DEFAULT before the connection returns to a pool.
--      SET SESSION wait_timeout = <seconds>, innodb_lock_wait_timeout = <half>
-- 2. Begin. The last statement fails under autocommit.
--      START TRANSACTION
--      SAVEPOINT needs_a_transaction
--      RELEASE SAVEPOINT needs_a_transaction
-- 3. Compare without a lock. Unless the result is `base`, roll back and respond with it.
--      SELECT nullif(position, '') FROM pyramid_positions WHERE name = <cursor>
-- 4. Lock, and compare again in the same way. The insert ensures that there is a row to lock.
--      INSERT INTO pyramid_positions VALUES (<cursor>, '') ON DUPLICATE KEY UPDATE name = name
--      SELECT nullif(position, '') FROM pyramid_positions WHERE name = <cursor> FOR UPDATE
-- 5. Apply the records between these statements. The second fails if the transaction has ended.
--      SAVEPOINT same_transaction
--      RELEASE SAVEPOINT same_transaction
-- 6. Store each entry of `positions` last, so that an early commit repeats records and loses none.
--      INSERT INTO pyramid_positions VALUES (<name>, <position>) ON DUPLICATE KEY UPDATE position = <position>
-- 7. Commit. Roll back after any error, and to reject a record.
--
-- This cannot bound a running statement, or the transaction as a whole. See docs/reference/sql.md.

CREATE TABLE IF NOT EXISTS pyramid_positions (
    name VARBINARY(1024) PRIMARY KEY,  -- The cursor of a push, which is case-sensitive.
    position VARCHAR(64) NOT NULL      -- STREAM_ID:EPOCH:OFFSET
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;
