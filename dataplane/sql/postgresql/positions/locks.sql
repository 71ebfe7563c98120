-- The lock on a position, and the time limits of the push that holds it.

-- Ends this session, because two pushes share its transaction. An error would not be enough: the failed
-- push would roll back, and the other push would then continue without its position.
CREATE OR REPLACE FUNCTION @schema@.pyramid_end_shared_session() RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    reason CONSTANT text := 'two pushes share one transaction. Give each push its own connection and transaction. '
        || 'In a test, use pyramid_test_ticket()';
BEGIN
    PERFORM FROM @schema@.pyramid_positions LIMIT 0;  -- Only a handler's role may end its session in this way.
    RAISE WARNING USING MESSAGE = 'pyramid_begin ends this session, because ' || reason;
    -- Wait a second first. Other pushes that queue on this connection in that time then fail with the
    -- session, instead of continuing after a reconnect.
    BEGIN
        PERFORM pg_sleep(1);
    EXCEPTION WHEN query_canceled THEN
        NULL;
    END;
    -- Undo SET ROLE, because that role may lack the privilege to end the session of the login role.
    PERFORM set_config('role', 'none', true);
    PERFORM pg_terminate_backend(pg_backend_pid());
    RAISE active_sql_transaction USING MESSAGE = reason;
END $$;

-- Limits this transaction to the timeout of its push, so that a handler on a lost node cannot keep its
-- locks. Stricter limits stay in force, and the new limits end with the transaction.
CREATE OR REPLACE FUNCTION @schema@.pyramid_limit_transaction(timeout_ms bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    timeout CONSTANT interval := timeout_ms * interval '1 millisecond';
    deadline_seconds CONSTANT bigint := ceil(extract(epoch FROM clock_timestamp() + timeout));
    setting text;
    existing interval;
    ignored text;
BEGIN
    IF timeout_ms IS NULL OR timeout_ms <= 0 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'the ticket has no timeout. Pass it to pyramid_begin unchanged';
    END IF;
    FOREACH setting IN ARRAY ARRAY[
        'lock_timeout', 'statement_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout'
    ] LOOP
        existing := current_setting(setting, true);  -- NULL for transaction_timeout before version 17.
        IF existing = interval '0' OR existing > timeout THEN
            -- A new transaction_timeout does not shorten a timer that is running, so stop that timer first.
            IF setting = 'transaction_timeout' THEN
                ignored := set_config(setting, '0', true);
            END IF;
            ignored := set_config(setting, timeout_ms::text, true);
        END IF;
    END LOOP;

    -- Publish this transaction's deadline as the key of a shared lock, which blocks nothing. The key is
    -- "PYRA" followed by the deadline, and pyramid_expire reads it from pg_locks.
    ignored := pg_advisory_xact_lock_shared((x'50595241'::bigint << 32) + deadline_seconds);
END $$;

-- Ends the session that holds the advisory lock `lock_key`, if the timeout of that session's push has
-- passed. PostgreSQL's timeouts can miss a session whose client went silent in the middle of a batch of
-- statements, a COPY or a result.
CREATE OR REPLACE FUNCTION @schema@.pyramid_expire(lock_key bigint) RETURNS void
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
    NULL;  -- This role may not end the other role's session, so only that session's timeouts apply.
END $$;

-- Returns whether a push may keep waiting for the advisory lock `lock_key`. If the holder's transaction
-- is young, any number of pushes may wait. An older transaction may belong to a lost node, so only a
-- few pushes may wait for such transactions. The lost node's shards would otherwise fill the connection
-- pool.
CREATE OR REPLACE FUNCTION @schema@.pyramid_may_wait(lock_key bigint) RETURNS boolean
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

-- Stores `positions` if the position of `cursor` is `base`, and locks the stored rows until the
-- transaction ends. `stored` is the position that `cursor` had. In `stored` and in `base`, NULL means
-- that the cursor has no position.
CREATE OR REPLACE FUNCTION @schema@.pyramid_store_positions(
    cursor text, base text, positions jsonb, OUT matched boolean, OUT stored text
)
-- Under SERIALIZABLE, a scan of the whole table would make all shards conflict.
SET enable_seqscan = off SET jit = off
LANGUAGE plpgsql AS $$
DECLARE
    wait_until CONSTANT timestamptz := clock_timestamp() + current_setting('lock_timeout')::interval;
    new_position CONSTANT text := positions ->> cursor;
    lock_key CONSTANT bigint := hashtextextended(cursor, '@schema@.pyramid_positions'::regclass::bigint);
    may_wait boolean := true;
    pause_seconds float8 := 0.001;
    ignored text;
BEGIN
    IF new_position IS NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'the ticket has no position. Pass it to pyramid_begin unchanged';
    END IF;
    IF NOT EXISTS (
        SELECT FROM pg_trigger
        WHERE tgrelid = '@schema@.pyramid_positions'::regclass AND tgname = 'pyramid_guard' AND tgenabled <> 'D'
    ) THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'the trigger of pyramid_positions is missing or disabled. Apply the migration of `pyramid sql` again';
    END IF;

    LOOP
        SELECT position INTO stored FROM @schema@.pyramid_positions WHERE name = cursor;
        matched := stored IS NOT DISTINCT FROM base;
        -- Probes, outdated pushes and position checks neither wait nor write.
        IF NOT matched OR positions = jsonb_build_object(cursor, stored) THEN
            RETURN;
        END IF;

        -- If another push has this cursor, poll its advisory lock instead of waiting for its row. A
        -- push that is blocked on the row could not end the other push when that push expires.
        EXIT WHEN pg_try_advisory_xact_lock(lock_key);
        IF NOT may_wait OR clock_timestamp() >= wait_until THEN
            RAISE lock_not_available USING MESSAGE = 'another push holds the position of ' || cursor;
        END IF;
        IF pause_seconds < 0.01 THEN
            -- Most holders commit within milliseconds, and reading pg_locks is expensive.
            pause_seconds := 2 * pause_seconds;
        ELSE
            -- Even a push that may not wait ends an expired holder of the lock, and then tries once more.
            PERFORM @schema@.pyramid_expire(lock_key);
            may_wait := @schema@.pyramid_may_wait(lock_key);
            pause_seconds := 0.05;
        END IF;
        PERFORM pg_sleep(pause_seconds);
    END LOOP;

    -- From here on, pyramid_guard refuses a commit until pyramid_finish.
    ignored := set_config('pyramid.is_unfinished', 'on', true) || set_config('pyramid.requeued_at', '', true);

    -- The position may have changed since the read above, so only this conditional write decides
    -- whether the push matches.
    IF base IS NULL THEN
        INSERT INTO @schema@.pyramid_positions (name, position) VALUES (cursor, new_position) ON CONFLICT DO NOTHING;
    ELSE
        UPDATE @schema@.pyramid_positions SET position = new_position WHERE name = cursor AND position = base;
    END IF;
    matched := FOUND;

    IF matched AND positions - cursor <> '{}' THEN
        -- A push that splits a shard also has the positions of the new shards.
        INSERT INTO @schema@.pyramid_positions (name, position)
        SELECT key, value FROM jsonb_each_text(positions - cursor)
        ON CONFLICT (name) DO UPDATE SET position = excluded.position;
    ELSIF NOT matched THEN
        SELECT position INTO stored FROM @schema@.pyramid_positions WHERE name = cursor;
    END IF;
END $$;
