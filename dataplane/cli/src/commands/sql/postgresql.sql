-- Pyramid's positions, for PostgreSQL. Apply this file as a migration, in a schema on the
-- application's search_path. It needs no superuser, and applying it again keeps the positions.
-- If the application has another role: GRANT SELECT, INSERT, UPDATE ON pyramid_positions TO ...
--
-- Handle each push in one transaction:
--
--   BEGIN;
--   SELECT pyramid_begin(timeout_ms);
--   SELECT matched, stored FROM pyramid_advance(cursor, base, positions);
--   -- Unless `matched`, respond with `stored`. Otherwise apply the records, or roll back to reject one.
--   SELECT pyramid_finish();
--   COMMIT;
--
-- See docs/reference/sql.md.

DO $migration$
DECLARE
    table_schema name;
    has_lost_positions boolean := false;
BEGIN

-- This is one statement with a lock, so several Pods can apply it at once.
PERFORM pg_advisory_xact_lock(hashtextextended('pyramid migration', 0));

-- An empty table means that no record was applied, so it must never take the place of another.
SELECT nspname INTO table_schema FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE pg_class.oid = to_regclass('pyramid_positions');
IF table_schema <> current_schema() THEN
    RAISE duplicate_table USING MESSAGE =
        'a new pyramid_positions in the schema ' || quote_ident(current_schema()) || ' would hide the one in '
        || quote_ident(table_schema) || '. To keep its positions, first run SET search_path = '
        || quote_ident(table_schema) || '. Only for another application, run SET search_path = '
        || quote_ident(current_schema());
END IF;

-- The functions outlive a dropped table, and the trigger does not.
IF to_regprocedure('pyramid_advance(text, text, jsonb)') IS NOT NULL THEN
    IF table_schema IS NULL THEN
        has_lost_positions := true;
    ELSIF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = to_regclass('pyramid_positions') AND tgname = 'pyramid_guard') THEN
        has_lost_positions := NOT EXISTS (SELECT FROM pyramid_positions);
    END IF;
END IF;
IF has_lost_positions THEN
    RAISE undefined_table USING MESSAGE =
        'pyramid_positions was dropped or moved, and an empty one would apply every record again. '
        || 'Follow "Recover from a dropped table" in docs/guides/change-a-database.md';
END IF;

CREATE TABLE IF NOT EXISTS pyramid_positions (
    name text COLLATE "C" PRIMARY KEY,  -- The cursor of a push.
    position text NOT NULL              -- STREAM_ID:EPOCH:OFFSET
);

-- Limits this transaction to the timeout of its push, so that a lost node cannot keep its locks.
-- Stricter limits stay, and nothing outlasts the transaction.
CREATE OR REPLACE FUNCTION pyramid_begin(timeout_ms bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    timeout CONSTANT interval := timeout_ms * interval '1 millisecond';
    deadline_seconds CONSTANT bigint := ceil(extract(epoch FROM clock_timestamp() + timeout));
    setting text;
    existing interval;
BEGIN
    IF timeout_ms IS NULL OR timeout_ms <= 0 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'pyramid_begin needs the timeout_ms of the push';
    END IF;
    -- Probes only read, so a handler that is connected to a standby would otherwise seem healthy.
    IF current_setting('transaction_read_only')::boolean THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'pyramid_begin needs a transaction that can write';
    END IF;

    FOREACH setting IN ARRAY ARRAY[
        'lock_timeout', 'statement_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout'
    ] LOOP
        existing := current_setting(setting, true);  -- NULL for transaction_timeout before version 17.
        IF existing = interval '0' OR existing > timeout THEN
            PERFORM set_config(setting, timeout_ms::text, true);
        END IF;
    END LOOP;

    -- This lock blocks nothing. Its key, "PYRA" and the deadline, is for pyramid_expire.
    PERFORM pg_advisory_xact_lock_shared((x'50595241'::bigint << 32) + deadline_seconds);
    PERFORM set_config('pyramid.begun_at', extract(epoch FROM statement_timestamp())::text, true);
END $$;

-- Ends the holder of the advisory lock `lock_key` if it has outlived the timeout that it passed to pyramid_begin.
-- The settings alone can miss a session whose client went silent in a batch, a COPY or a result.
CREATE OR REPLACE FUNCTION pyramid_expire(lock_key bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    expired integer;
BEGIN
    SELECT pid INTO expired FROM pg_locks
    WHERE locktype = 'advisory' AND objsubid = 1 AND granted
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    GROUP BY pid
    HAVING bool_or((classid::bigint << 32) + objid::bigint = lock_key)
        AND bool_or(mode = 'ShareLock' AND classid::bigint = x'50595241'::bigint
            AND to_timestamp(objid::bigint) < clock_timestamp());
    IF pg_terminate_backend(expired) THEN
        RAISE LOG USING MESSAGE = 'pyramid ended process ' || expired || ', whose push had timed out';
    END IF;
EXCEPTION WHEN insufficient_privilege THEN
    NULL;  -- The session of another role is left to its own limits.
END $$;

-- Returns whether a push may keep waiting for the advisory lock `lock_key`. All may wait for a young
-- transaction. An older one may be of a lost node, whose shards must not fill the connection pool.
CREATE OR REPLACE FUNCTION pyramid_may_wait(lock_key bigint) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
    young_age_max CONSTANT interval := '2 seconds';  -- The shards of a lost node move after 3 seconds.
    long_waiters_max CONSTANT integer := 4;
BEGIN
    IF current_setting('pyramid.has_wait_slot', true) = 'on' THEN
        RETURN true;
    END IF;

    PERFORM pg_stat_clear_snapshot();
    IF EXISTS (
        SELECT FROM pg_locks, pg_stat_get_activity(pg_locks.pid) AS holder
        WHERE locktype = 'advisory' AND objsubid = 1 AND (classid::bigint << 32) + objid::bigint = lock_key
            AND holder.xact_start > clock_timestamp() - young_age_max
    ) THEN
        RETURN true;
    END IF;

    FOR slot IN 1..long_waiters_max LOOP
        IF pg_try_advisory_xact_lock(hashtextextended('pyramid wait slot', slot)) THEN
            PERFORM set_config('pyramid.has_wait_slot', 'on', true);
            RETURN true;
        END IF;
    END LOOP;
    RETURN false;
END $$;

-- Stores `positions` if the position of `cursor` is `base`, and locks them until the transaction ends.
-- `stored` is the position that it found. As in `base`, NULL means that there is none.
CREATE OR REPLACE FUNCTION pyramid_advance(
    cursor text, base text, positions jsonb, OUT matched boolean, OUT stored text
)
-- Under SERIALIZABLE, a scan of the whole table would make all shards conflict.
SET enable_seqscan = off
LANGUAGE plpgsql AS $$
DECLARE
    begun_at CONSTANT text := coalesce(current_setting('pyramid.begun_at', true), '');
    wait_until CONSTANT timestamptz := clock_timestamp() + current_setting('lock_timeout')::interval;
    new_position CONSTANT text := positions ->> cursor;
    lock_key CONSTANT bigint := hashtextextended(cursor, 'pyramid_positions'::regclass::bigint);
    may_wait boolean := true;
BEGIN
    -- Under autocommit, the position would be committed without the records.
    IF begun_at IN ('', extract(epoch FROM statement_timestamp())::text) THEN
        RAISE no_active_sql_transaction USING MESSAGE =
            'call pyramid_begin in an earlier statement of the same transaction '
            || '(sent separately, not as a batch), and turn autocommit off';
    END IF;
    IF new_position IS NULL THEN
        RAISE invalid_parameter_value USING MESSAGE =
            'pyramid_advance needs a cursor, and positions as a JSON object that contains it';
    END IF;
    IF NOT EXISTS (
        SELECT FROM pg_trigger
        WHERE tgrelid = 'pyramid_positions'::regclass AND tgname = 'pyramid_guard' AND tgenabled <> 'D'
    ) THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'the trigger of pyramid_positions is missing or disabled. Apply the migration of `pyramid sql` again';
    END IF;
    PERFORM set_config('pyramid.has_compared', 'on', true);

    LOOP
        SELECT position INTO stored FROM pyramid_positions WHERE name = cursor;
        matched := stored IS NOT DISTINCT FROM base;
        -- Probes, outdated pushes and position checks neither wait nor write.
        IF NOT matched OR positions = jsonb_build_object(cursor, stored) THEN
            RETURN;
        END IF;

        -- Wait for another push here, because a wait for its row could not end it when it expires.
        EXIT WHEN pg_try_advisory_xact_lock(lock_key);
        IF NOT may_wait OR clock_timestamp() >= wait_until THEN
            RAISE lock_not_available USING MESSAGE = 'another push holds the position of ' || cursor;
        END IF;
        -- Even a push that may not wait ends an expired holder, and tries once more.
        PERFORM pyramid_expire(lock_key);
        may_wait := pyramid_may_wait(lock_key);
        PERFORM pg_sleep(0.05);
    END LOOP;

    -- From here on, pyramid_guard refuses a commit until pyramid_finish.
    PERFORM set_config('pyramid.is_unfinished', 'on', true), set_config('pyramid.requeued_at', '', true);

    -- The position may have changed since it was read, so this write decides.
    IF base IS NULL THEN
        INSERT INTO pyramid_positions (name, position) VALUES (cursor, new_position) ON CONFLICT DO NOTHING;
    ELSE
        UPDATE pyramid_positions SET position = new_position WHERE name = cursor AND position = base;
    END IF;
    matched := FOUND;

    IF matched THEN
        -- A split also has the positions of the new shards.
        INSERT INTO pyramid_positions (name, position)
        SELECT key, value FROM jsonb_each_text(positions - cursor)
        ON CONFLICT (name) DO UPDATE SET position = excluded.position;
    ELSE
        SELECT position INTO stored FROM pyramid_positions WHERE name = cursor;
    END IF;
END $$;

-- Declares that all records are applied, which allows the commit.
CREATE OR REPLACE FUNCTION pyramid_finish() RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    -- A rollback, also to a savepoint, undoes this setting together with the position.
    IF current_setting('pyramid.has_compared', true) IS DISTINCT FROM 'on' THEN
        RAISE invalid_transaction_state USING MESSAGE =
            'pyramid_finish needs an earlier pyramid_advance in the same transaction. '
            || 'After a rollback or a commit, fail the push instead of continuing. To ignore an error, use a savepoint';
    END IF;
    PERFORM set_config('pyramid.is_unfinished', 'off', true);
END $$;

-- Refuses to commit a position that pyramid_advance has stored, unless pyramid_finish has followed.
CREATE OR REPLACE FUNCTION pyramid_guard() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    statement_start CONSTANT text := extract(epoch FROM statement_timestamp());
    requeued_row text;
BEGIN
    IF current_setting('pyramid.is_unfinished') = 'off' THEN
        RETURN NULL;
    END IF;

    -- SET CONSTRAINTS ALL IMMEDIATE runs this trigger too, so it defers itself and queues another call.
    -- Only a commit makes that call within the same statement.
    IF current_setting('pyramid.requeued_at') <> statement_start THEN
        PERFORM set_config('pyramid.is_unfinished', 'on', true);  -- RESET ALL may have cleared it.
        EXECUTE 'SET CONSTRAINTS ' || quote_ident(TG_TABLE_SCHEMA) || '.pyramid_guard DEFERRED';
        EXECUTE 'UPDATE ' || TG_RELID::regclass || ' SET position = position WHERE name = $1 RETURNING ctid'
            INTO STRICT requeued_row USING NEW.name;
        PERFORM set_config('pyramid.requeued_at', statement_start, true), set_config('pyramid.requeued_row', requeued_row, true);
    ELSIF current_setting('pyramid.requeued_row') = NEW.ctid::text THEN
        RAISE invalid_transaction_termination USING MESSAGE =
            'this commit could skip records, so it was rolled back. Call pyramid_finish() after the last record '
            || 'and commit once, or roll back before you respond with an error';
    END IF;
    RETURN NULL;
END $$;

-- These statements lock the table against pushes, so they run only if they are needed.
IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = 'pyramid_positions'::regclass AND tgname = 'pyramid_guard') THEN
    -- Only pyramid_advance turns the setting on, so manual changes, restores and replication are not checked.
    CREATE CONSTRAINT TRIGGER pyramid_guard AFTER INSERT OR UPDATE ON pyramid_positions
        DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
        WHEN (current_setting('pyramid.is_unfinished', true) = 'on') EXECUTE FUNCTION pyramid_guard();
END IF;
IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = 'pyramid_positions'::regclass AND tgname = 'pyramid_guard' AND tgenabled <> 'A') THEN
    ALTER TABLE pyramid_positions ENABLE ALWAYS TRIGGER pyramid_guard;  -- Even under session_replication_role.
END IF;

END $migration$;
