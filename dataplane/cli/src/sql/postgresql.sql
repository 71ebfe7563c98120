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
--   COMMIT;
--
-- See docs/reference/sql.md.

DO $migration$ BEGIN

-- The file is one statement with a lock, so several Pods can apply it at once.
PERFORM pg_advisory_xact_lock(hashtextextended('pyramid migration', 0));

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

-- Ends the sessions whose transaction has outlived the timeout that it passed to pyramid_begin.
-- The settings alone can miss one whose client went silent in a batch, a COPY or a result.
CREATE OR REPLACE FUNCTION pyramid_expire() RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    expired integer;
BEGIN
    FOR expired IN
        SELECT pid FROM pg_locks
        WHERE locktype = 'advisory' AND mode = 'ShareLock' AND objsubid = 1
            AND classid::bigint = x'50595241'::bigint
            AND to_timestamp(objid::bigint) < clock_timestamp()
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
            AND pid <> pg_backend_pid()
    LOOP
        BEGIN
            PERFORM pg_terminate_backend(expired);
            RAISE LOG USING MESSAGE = 'pyramid ended process ' || expired || ', whose push had timed out';
        EXCEPTION WHEN insufficient_privilege THEN
            NULL;  -- The session of another role is left to its own limits.
        END;
    END LOOP;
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
        PERFORM pyramid_expire();
        may_wait := pyramid_may_wait(lock_key);
        PERFORM pg_sleep(0.05);
    END LOOP;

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

END $migration$;
