-- What runs in the transactions that change a captured table.

-- Returns a text in UTF-8, or the byte 255 if UTF-8 cannot hold it. Only a database with another encoding needs this.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_convert(content text) RETURNS bytea STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN convert_to(content, 'UTF8');
EXCEPTION WHEN character_not_in_repertoire OR untranslatable_character THEN
    RETURN decode('ff', 'hex');
END $$;

CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_bytes(content text) RETURNS bytea STABLE LANGUAGE sql AS $$
    SELECT CASE WHEN getdatabaseencoding() = 'UTF8' THEN convert_to(content, 'UTF8') ELSE @schema@.pyramid_outbox_capture_convert(content) END
$$;

-- Returns why no record can hold a row, or NULL. The value's limit leaves room for the header.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_misfit(key bytea, value bytea) RETURNS text STABLE LANGUAGE sql AS $$
    SELECT CASE
        WHEN key = decode('ff', 'hex') THEN 'the key of a row has a byte that is no character. Correct that key'
        WHEN length(key) NOT BETWEEN 1 AND 2048 THEN
            concat('the key of a row has ', length(key), ' bytes, but a record needs 1 to 2048. Change the key that starts with ',
                quote_literal(left(convert_from(key, 'UTF8'), 50)))
        WHEN value = decode('ff', 'hex') THEN
            concat('the row with the key ', quote_literal(convert_from(key, 'UTF8')), ' has a byte that is no character. Correct that text')
        WHEN length(value) > 999000 THEN
            concat('the row with the key ', quote_literal(convert_from(key, 'UTF8')), ' has ', length(value),
                ' bytes as JSON, but the limit is 999000. Shorten the row, or call pyramid_capture without the large column')
    END
$$;

-- A commit draws the ids of its rows from a sequence, which would change the application's lastval(). Drivers such as
-- PHP's PDO call that after an INSERT with autocommit. These two functions save and restore the value.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_save_lastval() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    RETURN lastval();
EXCEPTION WHEN object_not_in_prerequisite_state OR insufficient_privilege THEN
    RETURN NULL;
END $$;

CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_restore_lastval(saved bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    stand_in CONSTANT regclass := to_regclass('@schema@.pyramid_captured_lastval');
    ignored bigint;
BEGIN
    -- nextval selects the sequence for lastval(), and setval gives it the value in this session. The last call
    -- hides the value from other sessions.
    ignored := nextval(stand_in);
    ignored := setval(stand_in, saved);
    RETURN setval(stand_in, 0, false);
END $$;

-- Publishes the state of a row, or a deletion event if `content` is empty. The row has no cause, so it is never
-- withheld as a repeat.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_publish(stream_name text, key_text text, content text, operation text)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    key_bytes CONSTANT bytea := @schema@.pyramid_outbox_capture_bytes(key_text);
    value_bytes CONSTANT bytea := @schema@.pyramid_outbox_capture_bytes(content);
    misfit CONSTANT text := @schema@.pyramid_outbox_capture_misfit(key_bytes, value_bytes);
    own_headers CONSTANT jsonb := CASE WHEN content <> '' THEN jsonb_build_object('capture-op', operation) END;
    saved bigint;
BEGIN
    -- A key that does not fit was never published, so its row can go without an event.
    IF misfit IS NOT NULL AND content = '' THEN
        RETURN false;
    ELSIF misfit IS NOT NULL THEN
        RAISE program_limit_exceeded USING MESSAGE = 'cannot capture the change for the stream ' || stream_name || ', because ' || misfit;
    END IF;
    -- The id 1 makes pyramid_outbox_order keep lastval().
    INSERT INTO @schema@.pyramid_outbox (stream, key, value, headers, is_tracked, id, xact_id, xact_start)
    SELECT stream_name, key_bytes, value_bytes, own_headers, true, 1, pg_current_xact_id(), now() WHERE @schema@.pyramid_outbox_will_queue();
    IF NOT FOUND THEN
        saved := @schema@.pyramid_outbox_save_lastval();
        PERFORM @schema@.pyramid_outbox_insert_untracked(stream_name, key_bytes, value_bytes, own_headers);
        PERFORM @schema@.pyramid_outbox_restore_lastval(saved) WHERE saved IS NOT NULL;
    END IF;
    RETURN true;
END $$;

-- Returns whether this role sees all rows of a table. If a later change of the table ends that, the capture is broken,
-- but the application's writes must continue.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_can_read(member regclass) RETURNS boolean STABLE LANGUAGE sql AS $$
    SELECT has_table_privilege(member::oid, 'SELECT') AND NOT row_security_active(member::oid)
$$;

-- Publishes a deletion event for each row of a table that is about to be truncated. One record for all rows would
-- reach only one shard of a consumer.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_truncate(stream_name text, member regclass, trigger_name name) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    has_published CONSTANT boolean := coalesce(current_setting('pyramid.new_mark', true), '') <> '';
BEGIN
    -- The statement empties the outbox too, as between tests, and would destroy the events.
    IF (
        SELECT count(*) = 2 FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock'
            AND relation IN ('@schema@.pyramid_outbox'::regclass, '@schema@.pyramid_outbox_queue'::regclass)
    ) OR NOT @schema@.pyramid_outbox_capture_can_read(member) THEN
        PERFORM @schema@.pyramid_outbox_capture_diverge(stream_name);
    ELSIF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        RAISE feature_not_supported USING MESSAGE =
            'cannot capture TRUNCATE of ' || member || ', because this transaction may not see all rows. Use READ COMMITTED, or DELETE';
    ELSE
        -- A partition with a trigger of its own publishes its rows itself.
        EXECUTE 'SELECT count(@schema@.pyramid_outbox_capture_publish($1, ' || @schema@.pyramid_outbox_capture_expression(stream_name, '_key')
            || ', ''''::text, NULL::text)) FROM ' || member || ' AS pyramid_row WHERE tableoid = $2 OR tableoid <> ALL ($3)'
        USING stream_name, member::oid, ARRAY(SELECT tgrelid FROM pg_trigger WHERE tgname = trigger_name);
        -- A test may truncate the outbox next, which PostgreSQL refuses while events are deferred. The table's lock
        -- already orders these rows, unlike rows that the transaction has published before.
        IF NOT has_published AND EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@schema@.pyramid_outbox'::regclass AND tgname = 'pyramid_outbox_order') THEN
            SET CONSTRAINTS @schema@.pyramid_outbox_order IMMEDIATE;
            SET CONSTRAINTS @schema@.pyramid_outbox_order DEFERRED;
            PERFORM set_config('pyramid.new_mark', '', true);
        END IF;
    END IF;
END $$;

-- Returns the settings of the functions that read a captured table. With them, neither a key nor a value depends on
-- the session, and a policy causes an error instead of hiding a row.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_settings() RETURNS text IMMUTABLE LANGUAGE sql AS $$
    SELECT ' SET search_path = pg_catalog, pg_temp SET row_security = off SET enable_seqscan = off SET jit = off SET TimeZone = ''UTC'''
        || ' SET DateStyle = ''ISO, MDY'' SET IntervalStyle = ''iso_8601'' SET extra_float_digits = 1 SET bytea_output = ''hex'' SET lc_monetary = ''C'''
$$;

-- Creates or updates the trigger function of a capture. It is SECURITY DEFINER, so a role that may write the table
-- needs no grant.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_generate(capture_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE replace(
        'CREATE OR REPLACE FUNCTION @schema@.@capture@() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql'
        || @schema@.pyramid_outbox_capture_settings() || $template$ AS $body$
DECLARE
    old_key text;
    new_key text;
    content text;
    is_current boolean;
    ignored boolean;
BEGIN
    -- A move by logical replication, whose workers run no query, copies the outbox too.
    IF current_setting('session_replication_role') = 'replica' AND current_query() IS NULL THEN
        IF EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid()) THEN
            RETURN NULL;
        END IF;
    END IF;
    -- CASCADE has dropped a captured column. Writes continue, and the capture shows an error.
    IF to_regproc('@schema@.@capture@_value') IS NULL THEN
        IF to_regprocedure('@schema@.@capture@()') IS NOT NULL THEN
            RETURN NULL;
        END IF;
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'Pyramid''s schema @schema@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path';
    -- Check the table before any use of its row, because any role can attach this function to a table of its own.
    ELSIF TG_RELID <> @schema@.@capture@_table() AND pg_partition_root(TG_RELID) IS DISTINCT FROM @schema@.@capture@_table() THEN
        -- A detached partition keeps its trigger for TRUNCATE, and its inherited one until the detaching has ended. Or the
        -- captured table has become a partition itself. The capture shows an error in these cases.
        IF TG_OP = 'TRUNCATE' OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = TG_RELID AND tgname = TG_NAME AND tgparentid <> 0) THEN
            RETURN NULL;
        END IF;
        RAISE insufficient_privilege USING MESSAGE =
            '@capture@ is only for its captured table. If the schema @schema@ was renamed, apply `pyramid sql postgresql` again';
    ELSIF TG_OP = 'TRUNCATE' THEN
        PERFORM @schema@.pyramid_outbox_capture_truncate(TG_ARGV[0], TG_RELID::regclass, TG_NAME);
        RETURN NULL;
    END IF;

    IF TG_OP <> 'INSERT' THEN
        old_key := @schema@.@capture@_key(OLD);
    END IF;
    IF TG_OP <> 'DELETE' THEN
        new_key := @schema@.@capture@_key(NEW);
        content := @schema@.@capture@_value(NEW);
    END IF;
    -- Another trigger may have changed the row again, and the event of that later change has fired before this one.
    -- So publish what the table has now.
    IF old_key = new_key THEN
        IF content = @schema@.@capture@_value(OLD) THEN
            RETURN NULL;
        END IF;
    ELSIF old_key IS NOT NULL THEN
        IF NOT @schema@.pyramid_outbox_capture_can_read(@schema@.@capture@_table()) THEN
            ignored := @schema@.pyramid_outbox_capture_publish(TG_ARGV[0], old_key, ''::text, NULL::text);
        ELSIF NOT EXISTS (SELECT FROM @schema@.@capture@_find(OLD, old_key)) THEN
            ignored := @schema@.pyramid_outbox_capture_publish(TG_ARGV[0], old_key, ''::text, NULL::text);
        END IF;
    END IF;
    -- A version without xmax is current. A needless lookup would make serializable inserts conflict.
    IF new_key IS NOT NULL THEN
        IF NEW.xmax <> 0 THEN
            -- An upsert sets xmax too. Unlike the index, a version's own place has no predicate lock.
            IF current_setting('transaction_isolation') = 'serializable' AND @schema@.pyramid_outbox_capture_can_read(TG_RELID::regclass) THEN
                EXECUTE 'SELECT true FROM ONLY ' || TG_RELID::regclass || ' WHERE ctid = $1' INTO is_current USING NEW.ctid;
            END IF;
            IF is_current IS NULL AND @schema@.pyramid_outbox_capture_can_read(@schema@.@capture@_table()) THEN
                SELECT current INTO content FROM @schema@.@capture@_find(NEW, new_key) AS current;
            END IF;
        END IF;
        IF content IS NOT NULL THEN
            ignored := @schema@.pyramid_outbox_capture_publish(TG_ARGV[0], new_key, content, lower(TG_OP COLLATE "C"));
        END IF;
    END IF;
    RETURN NULL;
END $body$ $template$, '@capture@', capture_name);
END $$;

-- The trigger functions have the text of their revision, and the name of their schema.
PERFORM @schema@.pyramid_outbox_capture_generate(proname::text) FROM pg_proc
WHERE pronamespace = '@schema@'::regnamespace AND proname ~ '^pyramid_captured_[0-9a-f]{16}$' AND proowner = old_owner;
