-- The functions that applications and people call. They run with the caller's privileges and search_path,
-- so they name the schema of everything that they use.

-- Returns the installed revision.
CREATE OR REPLACE FUNCTION @schema@.pyramid_revision() RETURNS integer STABLE LANGUAGE sql AS 'SELECT @revision@';

-- Starts a push, and returns whether the handler must apply the push's records.
CREATE OR REPLACE FUNCTION @schema@.pyramid_begin(ticket text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    RETURN @schema@.pyramid_push_begin(ticket);
END $$;

-- Declares that all records are applied, which allows the commit. Returns the response to the push.
CREATE OR REPLACE FUNCTION @schema@.pyramid_finish() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    RETURN @schema@.pyramid_push_finish(NULL::bigint);
END $$;

-- Like pyramid_finish(), but declares that only the records before `before_offset` are applied. The
-- pusher sends the remaining records again.
CREATE OR REPLACE FUNCTION @schema@.pyramid_finish(before_offset bigint) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    RETURN @schema@.pyramid_push_finish(before_offset);
END $$;

-- Returns a ticket for the application's own tests, which pyramid_begin accepts once. A push with this
-- ticket may share a transaction with other pushes and with earlier writes. Such a push changes no
-- position of a subscription.
CREATE OR REPLACE FUNCTION @schema@.pyramid_test_ticket() RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    next CONSTANT text := '1:0:9007199254740000';
    push CONSTANT jsonb := jsonb_build_object(
        'prefix', 'test ' || gen_random_uuid(), 'cursor', '', 'next', next, 'positions', jsonb_build_object(next, ARRAY['']),
        'timeout_ms', 3600000, 'is_test', true
    );
BEGIN
    RETURN '1.' || replace(encode(convert_to(push::text, 'UTF8'), 'base64'), chr(10), '');
END $$;

-- Delivers a subscription's records again from its first start, and empties `tables` in the same
-- transaction. Here and below, a name is SUBSCRIPTION, or SUBSCRIPTION:STREAM for one of its streams.
CREATE OR REPLACE FUNCTION @schema@.pyramid_replay(name text, VARIADIC tables regclass[] DEFAULT '{}') RETURNS void LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    -- The triggers of these tables may need the caller's search_path.
    EXECUTE @schema@.pyramid_edit_replay(name, tables);
END $$;

-- Gives positions another name. Pushes with the old name fail from then on.
CREATE OR REPLACE FUNCTION @schema@.pyramid_rename(old_name text, new_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    PERFORM @schema@.pyramid_edit_rename(old_name, new_name);
END $$;

-- Lets a subscription start although this database has applied the same records under another name.
CREATE OR REPLACE FUNCTION @schema@.pyramid_start(name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    PERFORM @schema@.pyramid_edit_start(name);
END $$;

-- pyramid_publish adds a record to the outbox, and returns its mark. A key that is not bytea is sent as its
-- text. `headers` is a JSON object of strings. PostgreSQL chooses the overload with text for a value that has
-- no type, such as a string literal.
DECLARE
    overload record;
    key_type text;
BEGIN
    FOR overload IN SELECT * FROM (VALUES
        ('bytea', $$value$$),
        ('json', $$pg_catalog.convert_to(value::pg_catalog.text, 'UTF8')$$),
        ('jsonb', $$pg_catalog.convert_to(value::pg_catalog.text, 'UTF8')$$),
        -- 92 is the backslash, with which the text of a bytea starts.
        ('text', $$pg_catalog.convert_to(CASE WHEN pg_catalog.starts_with(value COLLATE pg_catalog."C", pg_catalog.chr(92))
            THEN @schema@.pyramid_outbox_refuse_hex('value'::pg_catalog.text, value) ELSE value END, 'UTF8')$$)
    ) AS overloads (type, bytes) LOOP
        EXECUTE replace(replace($template$
CREATE OR REPLACE FUNCTION @schema@.pyramid_publish(
    stream text, key anycompatible DEFAULT NULL::text, value @type@ DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    RETURN @schema@.pyramid_outbox_insert(
        stream,
        -- No setting changes the spelling of these types.
        CASE WHEN pg_catalog.pg_typeof(key) OPERATOR(pg_catalog.=) ANY ('{text,int8,int4,uuid,varchar,int2,bytea}'::pg_catalog.regtype[])
            THEN key::pg_catalog.text ELSE @schema@.pyramid_outbox_spell(key) END,
        pg_catalog.pg_typeof(key), @bytes@, headers
    );
END $$
        $template$, '@type@', overload.type), '@bytes@', overload.bytes);
    END LOOP;

    -- Without these overloads, PostgreSQL would report a missing value as an ambiguous call. It converts
    -- every number to float8, and every date to timestamptz.
    FOREACH key_type IN ARRAY '{text,json,jsonb,bytea,uuid,boolean,float8,timestamptz}'::text[] LOOP
        EXECUTE replace($template$
CREATE OR REPLACE FUNCTION @schema@.pyramid_publish(stream text, key @type@) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
    RAISE invalid_parameter_value USING MESSAGE =
        'pyramid_publish: the value is missing. The second argument is the key, so write value => before the value';
END $$
        $template$, '@type@', key_type);
    END LOOP;
END;

-- Publishes the primary key and these columns of a table's rows to a stream: the old rows, and each later change.
-- The same call again changes nothing. A call with other columns publishes all rows again.
CREATE OR REPLACE FUNCTION @schema@.pyramid_capture(source regclass, stream text, columns text[] DEFAULT NULL) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    PERFORM @schema@.pyramid_outbox_capture_define(source, stream, columns);
END $$;

-- Ends the capture of a stream, and publishes nothing.
CREATE OR REPLACE FUNCTION @schema@.pyramid_uncapture(stream text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    PERFORM @schema@.pyramid_outbox_capture_end(stream);
END $$;

-- Publishes all rows of a captured table again.
CREATE OR REPLACE FUNCTION @schema@.pyramid_backfill(stream text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    PERFORM @schema@.pyramid_outbox_capture_repeat(stream);
END $$;

-- Returns the captures, and how far their backfills have come.
CREATE OR REPLACE FUNCTION @schema@.pyramid_captures()
RETURNS TABLE (stream text, source regclass, state text, problem text, backfilled_rows bigint, estimated_rows bigint)
STABLE LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    SELECT * FROM @schema@.pyramid_outbox_capture_list()
$$;

-- Grants a role what it needs to `publish`, to `send` as the outbox's pusher, or to `handle` pushes.
CREATE OR REPLACE FUNCTION @schema@.pyramid_grant(role text, VARIADIC purposes text[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    PERFORM @schema@.pyramid_schema_grant(role, purposes);
END $$;

-- Lets this database send a stream's rows to `new_target`. When this call is needed, the pusher logs it
-- with its arguments.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_allow(stream_name text, new_target text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    PERFORM @schema@.pyramid_outbox_set_target(stream_name, new_target);
END $$;

-- Turns a copy of a database into an independent database. Returns how many rows it has withheld, because they
-- were not known to be archived.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_detach() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    RETURN @schema@.pyramid_outbox_start_afresh();
END $$;

-- Assigns the rows and the batches of a stream to another stream, such as its restored copy.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_rename(old_name text, new_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    PERFORM @schema@.pyramid_outbox_reassign(old_name, new_name);
END $$;

-- Returns the withheld rows, in their order.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_withheld()
RETURNS TABLE (stream text, mark uuid, reason text, key bytea, value bytea, headers jsonb) STABLE LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    SELECT stream, mark, @schema@.pyramid_outbox_reason(id), key, value, headers FROM @schema@.pyramid_outbox
    WHERE NOT is_tracked AND id >= 1::bigint << 62 ORDER BY stream, id
$$;

-- Deletes the rows that are withheld for a reason, and returns their number.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_drop_withheld(reason text) RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
-- include: check_schema.sql
    RETURN @schema@.pyramid_outbox_delete_withheld(reason);
END $$;
