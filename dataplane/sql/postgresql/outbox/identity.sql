-- The identity of the database, which names its cursors, and that of the server.

-- Returns false while a dump is being restored. A restore creates the indexes after it has loaded the rows.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_has_indexes() RETURNS boolean STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN num_nulls(
        to_regclass('@schema@.pyramid_outbox_pkey'), to_regclass('@schema@.pyramid_outbox_untracked'),
        to_regclass('@schema@.pyramid_outbox_queue_pkey'), to_regclass('@schema@.pyramid_outbox_queue_order'),
        to_regclass('@schema@.pyramid_outbox_batches_pkey'), to_regclass('@schema@.pyramid_outbox_streams_pkey'),
        to_regclass('@schema@.pyramid_outbox_lost_pkey'), to_regclass('@schema@.pyramid_outbox_settings_pkey')
    ) = 0;
END $$;

-- Fails while a dump is being restored.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_check_indexes() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF NOT @schema@.pyramid_outbox_has_indexes() THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = 'the outbox is incomplete, because an index is missing';
    END IF;
END $$;

-- Gives the database an identity unless it has one. The caller must have found pyramid_outbox empty,
-- apart from withheld rows, because a new identity would send existing rows again.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_draw_identity() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.pyramid_outbox_check_indexes();
    INSERT INTO @schema@.pyramid_outbox_settings AS settings (database_id, identity_origin) VALUES (gen_random_uuid(), 'empty outbox')
    ON CONFLICT (is_only_row) DO UPDATE SET database_id = excluded.database_id, identity_origin = excluded.identity_origin,
        copy_id = 0, is_new_copy = false
    WHERE settings.database_id IS NULL;
    IF FOUND THEN
        -- Delete what is left of the old identity. If a tool has emptied the tables one at a time, a
        -- pusher can have added rows to these tables in between. The extension safeupdate demands the WHERE.
        DELETE FROM @schema@.pyramid_outbox_streams WHERE true;
        DELETE FROM @schema@.pyramid_outbox_batches WHERE true;
        DELETE FROM @schema@.pyramid_outbox_lost WHERE true;
        RAISE LOG USING MESSAGE = 'the empty outbox of Pyramid in the schema @schema@ has got a new identity';
    END IF;
END $$;

-- Gives the database an identity if it has none, and if this transaction has inserted all of the outbox's
-- rows. With older rows, the pusher stops instead, and reports that the identity is missing.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_draw_first_identity() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.pyramid_outbox_draw_identity()
    WHERE NOT EXISTS (SELECT FROM @schema@.pyramid_outbox_settings WHERE is_only_row AND database_id IS NOT NULL)
        AND NOT EXISTS (
            SELECT FROM @schema@.pyramid_outbox WHERE NOT coalesce(xact_id = pg_current_xact_id() AND xact_start = now(), created_at >= now())
        );
END $$;

-- Raises the error for an outbox that has rows, but has lost or changed its identity. Under a new
-- identity, the pusher would send the rows again. `known_id` is the old identity, if that is known.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_refuse_identity(known_id uuid) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    RAISE SQLSTATE 'PY001' USING MESSAGE = concat(
        'the outbox has rows, but not their identity, and a new identity would send the rows again; ',
        'if this database is a copy, run SELECT @schema@.pyramid_outbox_detach(); ',
        CASE WHEN known_id IS NULL THEN 'otherwise restore all tables of the outbox from one backup, or, if no row was ever sent, run '
            ELSE 'otherwise run ' END,
        'INSERT INTO @schema@.pyramid_outbox_settings (database_id) VALUES (', coalesce(quote_literal(known_id), 'gen_random_uuid()'),
        ') ON CONFLICT (is_only_row) DO UPDATE SET database_id = excluded.database_id'
    );
END $$;

-- Returns the settings, or fails if the outbox cannot send. The identity in the result is NULL only if
-- the outbox is empty.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_check() RETURNS @schema@.pyramid_outbox_settings
STABLE LANGUAGE plpgsql AS $$
DECLARE
    settings @schema@.pyramid_outbox_settings;
    ignored text;
BEGIN
    -- One call can serve many streams, and checks this only once.
    IF coalesce(current_setting('pyramid.first_page', true), '') = '' THEN
-- include: check_schema.sql
        -- A pusher that is connected to a standby cannot send, and could report an idle outbox forever.
        IF current_setting('transaction_read_only')::boolean THEN
            RAISE read_only_sql_transaction USING MESSAGE = 'the outbox needs a primary, but this server is read-only';
        ELSIF NOT @schema@.pyramid_outbox_has_indexes() THEN
            PERFORM @schema@.pyramid_outbox_check_indexes();
        END IF;
        ignored := set_config('pyramid.first_page', @schema@.pyramid_outbox_pages()::text, true);
    END IF;
    SELECT * INTO settings FROM @schema@.pyramid_outbox_settings WHERE is_only_row;
    IF settings.database_id IS NULL THEN
        PERFORM @schema@.pyramid_outbox_refuse_identity(
            (SELECT database_id FROM @schema@.pyramid_outbox_streams WHERE database_id IS NOT NULL LIMIT 1)
        ) WHERE EXISTS (SELECT FROM @schema@.pyramid_outbox);
    END IF;
    RETURN settings;
END $$;

-- Returns a text that identifies this server. The part before the space identifies this copy of the
-- tables, and the part after the space changes at each restart.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_server() RETURNS text STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN concat(
        (SELECT oid FROM pg_database WHERE datname = current_database()), '/', '@schema@.pyramid_outbox_streams'::regclass::oid,
        ' ', (date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint
    );
END $$;

-- Returns the identifier of the PostgreSQL cluster, which a failover keeps, or NULL if this role may not read it.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_system_id() RETURNS bigint STABLE LANGUAGE plpgsql AS $$
BEGIN
    IF has_function_privilege('pg_control_system()', 'EXECUTE') THEN
        RETURN (pg_control_system()).system_identifier;
    END IF;
    RETURN NULL;
END $$;

-- Returns a new copy_id if these tables were copied since a pusher last locked a chain, as by a dump, a template or
-- logical replication, and otherwise NULL. A failover is no copy. Neither is a dump that is restored over the same
-- database while its server keeps running.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_find_copy() RETURNS integer STABLE LANGUAGE plpgsql AS $$
DECLARE
    this_server CONSTANT text := @schema@.pyramid_outbox_server();
    is_same boolean;
BEGIN
    IF EXISTS (SELECT FROM @schema@.pyramid_outbox_streams WHERE server = this_server) THEN
        RETURN NULL;
    END IF;
    SELECT bool_or(
        split_part(server, ' ', 1) = split_part(this_server, ' ', 1)
        OR split_part(server, '/', 1) = split_part(this_server, '/', 1) AND split_part(server, ' ', 2) = split_part(this_server, ' ', 2)
    ) INTO is_same FROM @schema@.pyramid_outbox_streams;
    IF NOT is_same OR is_same AND (SELECT system_id FROM @schema@.pyramid_outbox_settings WHERE is_only_row) <> @schema@.pyramid_outbox_system_id() THEN
        RETURN (hashtext(this_server) & 2147483647) | 1;
    END IF;
    RETURN NULL;
END $$;

-- Lets the copy `allowed_id` send. The pusher calls this when no pusher of another copy is left, as after a move.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_adopt(stream_name text, allowed_id integer) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.pyramid_outbox_check(), @schema@.pyramid_outbox_lock(stream_name);
    UPDATE @schema@.pyramid_outbox_settings SET is_new_copy = false WHERE is_only_row AND is_new_copy AND copy_id = allowed_id;
END $$;
