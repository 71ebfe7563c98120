-- Creates, changes and ends a capture.

-- Gives tables the trigger for TRUNCATE, which partitions do not inherit.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_guard(stream_name text, members regclass[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    capture_name CONSTANT text := @schema@.pyramid_outbox_capture_name(stream_name);
    member regclass;
BEGIN
    FOREACH member IN ARRAY coalesce(members, '{}') LOOP
        EXECUTE concat(
            'CREATE OR REPLACE TRIGGER ', capture_name, '_truncate BEFORE TRUNCATE ON ', member, ' EXECUTE FUNCTION @schema@.', capture_name,
            '(', quote_literal(stream_name), '); ALTER TABLE ONLY ', member, ' ENABLE ALWAYS TRIGGER ', capture_name, '_truncate'
        );
    END LOOP;
END $$;

-- Drops the functions of a capture, and with them its triggers.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_drop(stream_name text) RETURNS void SET client_min_messages = warning LANGUAGE plpgsql AS $$
DECLARE
    function regprocedure;
BEGIN
    FOR function IN
        SELECT oid FROM pg_proc WHERE pronamespace = '@schema@'::regnamespace AND starts_with(proname::text, @schema@.pyramid_outbox_capture_name(stream_name))
    LOOP
        EXECUTE 'DROP FUNCTION ' || function || ' CASCADE';
    END LOOP;
END $$;

-- Returns why a table cannot be captured with these columns, or NULL.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_refusal(source regclass, columns text[]) RETURNS text STABLE LANGUAGE plpgsql AS $$
BEGIN
    IF source IS NULL OR columns IS NULL THEN
        RETURN 'name the table, and list its columns, as in columns => ''{customer_id,amount}''';
    END IF;
    RETURN coalesce(@schema@.pyramid_outbox_capture_obstacle(source, @schema@.pyramid_outbox_capture_members(source)), (
        SELECT source || ' has no column ' || quote_nullable(listed) || '. Spell each name exactly' FROM unnest(columns) AS listed
        WHERE NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = source AND attname = listed AND attnum > 0 AND NOT attisdropped) LIMIT 1
    ), (
        SELECT CASE
            WHEN attgenerated = 'v' THEN 'the column ' || attname || ' is virtual. List the columns that it is computed from'
            -- ALTER TYPE could add a field to every row, without a trigger and without being listed.
            WHEN typtype = 'c' THEN 'the column ' || attname || ' has a composite type. Leave it out, or store it as jsonb'
            ELSE 'the key column ' || attname || ' is an array or JSON. Give the table another primary key' END
        FROM pg_attribute LEFT JOIN @schema@.pyramid_outbox_capture_key(source) ON number = attnum, pg_type
        WHERE attrelid = source AND (attname = ANY (columns) OR number IS NOT NULL)
            AND pg_type.oid = ANY (@schema@.pyramid_outbox_capture_types(source, ARRAY[attnum]))
            AND (attgenerated = 'v' OR typtype = 'c' OR number IS NOT NULL AND (
                typcategory = 'A' OR EXISTS (SELECT FROM pg_cast WHERE castsource = pg_type.oid AND casttarget = 'json'::regtype)
            ))
        LIMIT 1
    ));
END $$;

-- Creates the functions and triggers of a capture. `names` are the captured columns, with those of the key.
--
-- PostgreSQL stores a body in standard SQL parsed. So the record survives a rename of the table or a column, and
-- PostgreSQL refuses to drop a captured column or to change its type.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_create(source regclass, stream_name text, names text[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    capture_name CONSTANT text := @schema@.pyramid_outbox_capture_name(stream_name);
    create_function CONSTANT text := 'CREATE FUNCTION @schema@.' || capture_name;
    owner CONSTANT regrole := @schema@.pyramid_outbox_owner();
    key text;
    has_same_key text;
    value text;
    function regprocedure;
BEGIN
    SELECT CASE WHEN count(*) = 1 THEN 'to_json((pyramid_row).' || min(column_name) || ') #>> ''{}'''
            ELSE '''['' || ' || string_agg('to_json((pyramid_row).' || column_name || ')::text', ' || '','' || ' ORDER BY place) || ' || '']''' END,
        string_agg('pyramid_row.' || column_name || operator || '=) ($1).' || column_name, ' AND ')
    INTO key, has_same_key FROM @schema@.pyramid_outbox_capture_key(source);
    SELECT 'array_to_string(ARRAY[' || string_agg(
        quote_literal(CASE place WHEN 1 THEN '{' ELSE ',' END || to_json(name)::text || ':') || ', to_json((pyramid_row).' || quote_ident(name) || ')::text',
        ', ' ORDER BY place
    ) || ', ''}''], '''', ''null'')' INTO value FROM unnest(names) WITH ORDINALITY AS listed (name, place);

    EXECUTE concat(create_function, '_table() RETURNS regclass IMMUTABLE RETURN ', quote_literal(source::text), '::regclass');
    EXECUTE concat(create_function, '_key(pyramid_row ', source, ') RETURNS text STABLE RETURN ', key);
    EXECUTE concat(create_function, '_value(pyramid_row ', source, ') RETURNS text STABLE RETURN ', value);
    -- The index can take two spellings for one key, such as 1.0 and 1.00, but the stream does not. The age leaves
    -- out a deleted version that the snapshot of REPEATABLE READ still shows.
    EXECUTE concat(
        create_function, '_find(changed_row ', source, ', key_text text) RETURNS SETOF text STABLE BEGIN ATOMIC SELECT ', value, ' FROM ', source,
        ' AS pyramid_row WHERE ', has_same_key, ' AND (', key, ') = $2 AND age(pyramid_row.xmin) <= 0; END'
    );
    PERFORM @schema@.pyramid_outbox_capture_generate(capture_name);
    FOR function IN SELECT oid FROM pg_proc WHERE pronamespace = '@schema@'::regnamespace AND starts_with(proname::text, capture_name) AND proowner <> owner LOOP
        EXECUTE 'ALTER FUNCTION ' || function || ' OWNER TO ' || owner;
    END LOOP;

    -- See pyramid_outbox_restore_lastval. lastval() needs a privilege on the sequence that it reads.
    IF to_regclass('@schema@.pyramid_captured_lastval') IS NULL THEN
        EXECUTE concat(
            'CREATE ', CASE WHEN current_setting('server_version_num')::integer >= 150000 THEN 'UNLOGGED' END,
            ' SEQUENCE @schema@.pyramid_captured_lastval MINVALUE -9223372036854775808 START 0 CYCLE;',
            'ALTER SEQUENCE @schema@.pyramid_captured_lastval OWNER TO ', owner, '; GRANT SELECT ON @schema@.pyramid_captured_lastval TO PUBLIC'
        );
    END IF;

    -- With ALWAYS, a bulk load that sets session_replication_role is captured too.
    EXECUTE concat(
        'CREATE TRIGGER ', capture_name, ' AFTER INSERT OR UPDATE OR DELETE ON ', source, ' FOR EACH ROW EXECUTE FUNCTION @schema@.', capture_name,
        '(', quote_literal(stream_name), ', ', quote_literal(@schema@.pyramid_outbox_capture_hash(names::text)), '); ALTER TABLE ', source, ' ENABLE ALWAYS TRIGGER ', capture_name
    );
    PERFORM @schema@.pyramid_outbox_capture_guard(stream_name, @schema@.pyramid_outbox_capture_members(source));
END $$;

CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_check_owner(function_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF NOT pg_has_role(@schema@.pyramid_outbox_owner(), 'USAGE') THEN
        RAISE insufficient_privilege USING MESSAGE =
            function_name || ': call this function as ' || @schema@.pyramid_outbox_owner() || ', which owns Pyramid''s tables';
    END IF;
END $$;

-- Implements pyramid_capture. The application's statements queue behind a lock that is only requested, so the wait is short.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_define(source regclass, stream_name text, columns text[]) RETURNS void
SET search_path = pg_catalog, pg_temp SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
DECLARE
    is_locked boolean;
    refusal text;
    names text[];
    numbers smallint[];
    old record;
BEGIN
    IF current_setting('server_version_num')::integer < 140000 THEN
        RAISE feature_not_supported USING MESSAGE = 'pyramid_capture needs PostgreSQL 14 or later. Upgrade, or use pyramid_publish';
    END IF;
    PERFORM @schema@.pyramid_outbox_capture_check_owner('pyramid_capture'::text), @schema@.pyramid_outbox_check_record(stream_name, '', '', NULL);

    -- A repeat takes no lock.
    FOREACH is_locked IN ARRAY ARRAY[false, true] LOOP
        old := @schema@.pyramid_outbox_capture_state(stream_name);
        refusal := coalesce(@schema@.pyramid_outbox_capture_refusal(source, columns), CASE
            WHEN old.source <> source THEN
                'the stream ' || stream_name || ' already has the rows of ' || old.source || '. Choose another stream, or first call pyramid_uncapture'
            -- The end of a capture sets diverged_at, and so does a restore to a time before the capture. A repair then follows.
            WHEN old.state IS NULL AND @schema@.pyramid_outbox_has_published(stream_name) AND NOT EXISTS (
                SELECT FROM @schema@.pyramid_outbox_streams WHERE stream = stream_name AND (diverged_at IS NOT NULL OR capture_tables IS NOT NULL)
            ) THEN 'the stream ' || stream_name || ' has records from pyramid_publish, which consumers would take for rows. Choose a new stream'
        END);
        IF refusal IS NOT NULL THEN
            RAISE invalid_parameter_value USING MESSAGE = 'pyramid_capture: ' || refusal;
        END IF;
        SELECT array_agg(attname::text ORDER BY attnum), array_agg(attnum ORDER BY attnum) INTO names, numbers FROM pg_attribute
        WHERE attrelid = source AND (attname = ANY (columns) OR attnum IN (SELECT number FROM @schema@.pyramid_outbox_capture_key(source)));
        IF old.state <> 'broken' AND @schema@.pyramid_outbox_capture_fields(stream_name, '_value') = numbers AND EXISTS (
            SELECT FROM pg_trigger WHERE tgrelid = source AND tgname = @schema@.pyramid_outbox_capture_name(stream_name)
                AND strpos(encode(tgargs, 'escape'), @schema@.pyramid_outbox_capture_hash(names::text)) > 0
        ) THEN
            PERFORM @schema@.pyramid_outbox_capture_diverge(stream_name) WHERE old.state = 'needs repair' AND old.unguarded IS NOT NULL;
            PERFORM @schema@.pyramid_outbox_capture_guard(stream_name, old.unguarded);
            RETURN;
        END IF;
        EXECUTE 'LOCK TABLE ' || source || CASE WHEN old.state IS NULL THEN ' IN SHARE ROW EXCLUSIVE MODE' ELSE '' END;
    END LOOP;

    PERFORM @schema@.pyramid_outbox_capture_diverge(stream_name) WHERE old.state IN ('broken', 'needs repair')
        -- The table may still have a person who is erased from the stream.
        OR EXISTS (SELECT FROM @schema@.pyramid_outbox_streams WHERE stream = stream_name AND erasures IS NOT NULL);
    PERFORM @schema@.pyramid_outbox_capture_drop(stream_name);
    PERFORM @schema@.pyramid_outbox_capture_create(source, stream_name, names);
    PERFORM @schema@.pyramid_outbox_capture_rewind(stream_name);
    UPDATE @schema@.pyramid_outbox_streams SET capture_labels = NULL WHERE stream = stream_name AND capture_labels IS NOT NULL;
EXCEPTION WHEN lock_not_available THEN
    RAISE lock_not_available USING MESSAGE =
        'pyramid_capture: another transaction is using ' || source || '. Nothing has changed. Call the function again when that has ended';
END $$;

-- Implements pyramid_uncapture.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_end(stream_name text) RETURNS void
SET search_path = pg_catalog, pg_temp SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.pyramid_outbox_capture_check_owner('pyramid_uncapture'::text);
    IF @schema@.pyramid_outbox_is_captured(stream_name) IS NOT TRUE THEN
        RAISE WARNING USING MESSAGE = 'pyramid_uncapture: the stream ' || quote_nullable(stream_name) || ' has no capture';
        RETURN;
    END IF;
    PERFORM @schema@.pyramid_outbox_capture_drop(stream_name);
    -- A later capture cannot know which rows were deleted in between.
    PERFORM @schema@.pyramid_outbox_capture_diverge(stream_name);
    PERFORM @schema@.pyramid_outbox_capture_rewind(stream_name);
END $$;

-- Implements pyramid_backfill.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_repeat(stream_name text) RETURNS void
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
    IF @schema@.pyramid_outbox_is_captured(stream_name) IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE =
            'pyramid_backfill: the stream ' || quote_nullable(stream_name) || ' has no capture. pyramid_captures() lists them';
    END IF;
    PERFORM @schema@.pyramid_outbox_capture_rewind(stream_name);
END $$;
