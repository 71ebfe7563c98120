-- Sending. The pusher calls each function as a transaction of its own, so no lock is held while the
-- server waits for the network. Every revision of this SQL keeps the functions that the supported older
-- pushers call.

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
BEGIN
    -- A pusher that is connected to a standby cannot send, and could report an idle outbox forever.
    IF current_setting('transaction_read_only')::boolean THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'the outbox needs a primary, but this server is read-only';
    END IF;
    PERFORM @schema@.pyramid_outbox_check_indexes();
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

-- Locks a stream's row and returns it, so that only one transaction at a time changes the stream's
-- chain. If the server has changed since the last call, the function also records the new server.
-- The application's inserts never wait for this lock. Unlike an advisory lock, it can only be taken by
-- a role that may update the table.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_lock(stream_name text) RETURNS @schema@.pyramid_outbox_streams
LANGUAGE plpgsql AS $$
DECLARE
    this_server CONSTANT text := @schema@.pyramid_outbox_server();
    chain @schema@.pyramid_outbox_streams;
BEGIN
    -- At a higher isolation level, the caller would not see the changes of the lock's previous holder.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE invalid_transaction_state USING MESSAGE = 'the outbox needs the isolation level read committed';
    END IF;
    LOOP
        SELECT * INTO chain FROM @schema@.pyramid_outbox_streams WHERE stream = stream_name FOR UPDATE;
        EXIT WHEN FOUND;
        INSERT INTO @schema@.pyramid_outbox_streams (stream) VALUES (stream_name) ON CONFLICT DO NOTHING;
    END LOOP;
    IF chain.server IS DISTINCT FROM this_server THEN
        UPDATE @schema@.pyramid_outbox_streams
        SET server = this_server, inherited_number_max = NULL, server_since = (
            -- All streams of a server get the same server_since. If two databases share an identity,
            -- the same database then stops for all streams.
            SELECT coalesce(min(server_since) FILTER (WHERE server = this_server), greatest(
                -- If two standbys are both promoted, the random part gives them different values.
                max(server_since) + 1 + floor(random() * 100)::bigint,
                -- After a mere restart, use the server's start time. A quiet outbox notices a restart
                -- late, and would otherwise seem newer than a clone that was made since the restart.
                (1000 * date_part('epoch', CASE WHEN bool_or(split_part(server, ' ', 1) = split_part(this_server, ' ', 1))
                    THEN pg_postmaster_start_time() ELSE clock_timestamp() END))::bigint
            )) FROM @schema@.pyramid_outbox_streams
        )
        WHERE stream = stream_name RETURNING * INTO chain;
    END IF;
    RETURN chain;
END $$;

