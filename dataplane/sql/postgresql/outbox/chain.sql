-- The chain of a stream's batches, and the rows that wait for a batch. The pusher calls each function as a
-- transaction of its own, so no lock is held while the server waits for the network.

-- Locks a stream's row and returns it, so that only one transaction at a time changes the stream's
-- chain. If the server has changed since the last call, the function also records the new server.
-- The application's inserts never wait for this lock. Unlike an advisory lock, it can only be taken by
-- a role that may update the table.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_lock(stream_name text) RETURNS @schema@.pyramid_outbox_streams
LANGUAGE plpgsql AS $$
DECLARE
    this_server CONSTANT text := @schema@.pyramid_outbox_server();
    chain @schema@.pyramid_outbox_streams;
    new_copy_id integer;
    ignored text;
BEGIN
    -- At a higher isolation level, the caller would not see the changes of the lock's previous holder.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE invalid_transaction_state USING MESSAGE = 'the outbox needs the isolation level read committed';
    END IF;
    -- The lock below writes WAL, so the commit waits until all that this transaction has seen is durable, on the
    -- synchronous standby too. No setting of the role may weaken that, or hide the warning of a cancelled wait.
    ignored := set_config('client_min_messages', 'warning', true)
        || set_config('synchronous_commit', CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, true);
    LOOP
        SELECT * INTO chain FROM @schema@.pyramid_outbox_streams WHERE stream = stream_name FOR UPDATE;
        EXIT WHEN FOUND;
        INSERT INTO @schema@.pyramid_outbox_streams (stream) VALUES (stream_name) ON CONFLICT DO NOTHING;
    END LOOP;
    IF chain.server IS DISTINCT FROM this_server THEN
        new_copy_id := @schema@.pyramid_outbox_find_copy();
        UPDATE @schema@.pyramid_outbox_settings
        SET system_id = @schema@.pyramid_outbox_system_id(), copy_id = coalesce(new_copy_id, copy_id), is_new_copy = is_new_copy OR new_copy_id IS NOT NULL
        WHERE is_only_row AND (new_copy_id IS NOT NULL OR system_id IS DISTINCT FROM @schema@.pyramid_outbox_system_id());
        UPDATE @schema@.pyramid_outbox_streams
        SET server = this_server, inherited_number_max = NULL, server_since = (
            -- All streams of a server get the same server_since. If two databases share an identity,
            -- the same database then stops for all streams.
            SELECT coalesce(min(server_since) FILTER (WHERE server = this_server), greatest(
                -- If two standbys are both promoted, the random part gives them different values.
                max(server_since) + 1 + floor(random() * 100)::bigint,
                -- After a mere restart, use the server's start time. A quiet outbox notices a restart
                -- late, and would otherwise seem newer than a clone that was made since the restart.
                (least(63, coalesce(max(server_since) >> 42, 0) + (new_copy_id IS NOT NULL)::integer) << 42)
                + (1000 * date_part('epoch', CASE WHEN bool_or(split_part(server, ' ', 1) = split_part(this_server, ' ', 1))
                    THEN pg_postmaster_start_time() ELSE clock_timestamp() END))::bigint
            )) FROM @schema@.pyramid_outbox_streams
        )
        WHERE stream = stream_name RETURNING * INTO chain;
    END IF;
    RETURN chain;
END $$;

-- Returns the number of a batch, or NULL if the chain lacks the batch. An empty name stands for a
-- missing cursor, and so for the batch start_number.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_number(stream_name text, batch_name text) RETURNS bigint
STABLE LANGUAGE plpgsql AS $$
DECLARE
    prefix bigint := CASE WHEN batch_name COLLATE "C" ~ '^[0-9]{1,18}[:]' THEN split_part(batch_name, ':', 1) END;
BEGIN
    IF batch_name = '' THEN
        SELECT start_number INTO prefix FROM @schema@.pyramid_outbox_streams WHERE stream = stream_name;
    END IF;
    RETURN (SELECT number FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = prefix AND batch_name IN (name, ''));
END $$;

-- Returns the last batch of a chain.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_last_batch(stream_name text) RETURNS SETOF @schema@.pyramid_outbox_batches
STABLE LANGUAGE sql AS $$
    SELECT * FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name ORDER BY number DESC LIMIT 1
$$;

-- Starts a chain with batch 0. Its name is not random, so a database that is restored from an earlier backup derives
-- the same name. The name depends on the stream, because a relay can copy the headers of one stream into another, and
-- the two chains must not be confused.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_start_chain(stream_name text, identity uuid) RETURNS void LANGUAGE sql AS $$
    INSERT INTO @schema@.pyramid_outbox_batches (stream, number, name, record_count, marks, archived_at)
    VALUES (stream_name, 0, '0:' || left(encode(sha256(convert_to(identity || ' ' || stream_name, 'UTF8')), 'hex'), 32)::uuid, 0, '{}', now())
$$;

-- Draws the name of the batch after this one.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_next_name(number bigint, name text, server_since bigint) RETURNS text LANGUAGE sql AS $$
    SELECT (number + 1) || ':' || (left(split_part(name, ':', 2), 8) || lpad(to_hex(server_since), 12, '0') || right(gen_random_uuid()::text, 12))::uuid
$$;

-- Returns the number of the last batch that is known to be archived. The archived batches are the start of the
-- chain, and millions of other batches can follow after a restore or an outage, so the function bisects.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_last_archived(stream_name text) RETURNS bigint STABLE LANGUAGE plpgsql AS $$
DECLARE
    low bigint;
    high bigint;
    middle bigint;
BEGIN
    SELECT number_bound, number INTO low, high FROM @schema@.pyramid_outbox_last_batch(stream_name);
    WHILE low < high LOOP
        middle := (low + high + 1) / 2;
        IF EXISTS (SELECT FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = middle AND archived_at IS NULL) THEN
            high := middle - 1;
        ELSE
            low := middle;
        END IF;
    END LOOP;
    RETURN low;
END $$;

-- Returns the first `count_max` rows of the queue from `id_bound` on, and the first `count_max`
-- untracked rows.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_waiting(stream_name text, id_bound bigint, count_max integer)
RETURNS TABLE (id bigint, mark uuid) STABLE LANGUAGE sql AS $$
    (SELECT id, mark FROM @schema@.pyramid_outbox_queue WHERE stream = stream_name AND id >= id_bound ORDER BY id LIMIT count_max)
    UNION ALL
    (SELECT id, mark FROM @schema@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id < 1::bigint << 62 ORDER BY id LIMIT count_max)
$$;

-- Returns whether the stream has a withheld row that must be reviewed before any later row is sent.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_is_stopped(stream_name text) RETURNS boolean STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN EXISTS (SELECT FROM @schema@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id >= @schema@.pyramid_outbox_first_id('unsure'));
END $$;

-- Returns whether all transactions that are older than `xid` have ended.
-- The caller has read `xid` from a row that the transaction `xid` has committed. If `xid` is in the
-- future, that row was copied from another server, whose transactions do not matter here.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_is_settled(xid xid8) RETURNS boolean STABLE LANGUAGE sql AS $$
    SELECT xid < pg_snapshot_xmin(pg_current_snapshot()) OR xid >= pg_snapshot_xmax(pg_current_snapshot())
$$;

-- Returns the last value that the sequence had before this transaction got its id. Only older transactions
-- can have drawn an id up to that value. Call the function before the transaction's first write.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_drawn_id() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    RETURN coalesce(
        nullif(current_setting('pyramid.drawn_id', true), ''),
        set_config('pyramid.drawn_id', coalesce(pg_sequence_last_value('@schema@.pyramid_outbox_id_seq'), 0)::text, true)
    )::bigint;
END $$;

-- Returns the highest id_bound that hides no row. `first_id` is the id of the first waiting row, or NULL.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_raised_bound(id_bound bigint, first_id bigint, settling_id bigint, is_settled boolean)
RETURNS bigint IMMUTABLE LANGUAGE sql AS $$
    SELECT greatest(id_bound, least(first_id, CASE WHEN is_settled THEN settling_id + 1 ELSE id_bound END))
$$;

-- Returns the stream's rows that have these marks. `place` is the index of a row's mark in `marks`.
-- `bytes` is an upper bound for the size of the key, the value, the encoded headers and the cause.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_rows(stream_name text, marks uuid[])
RETURNS TABLE (place bigint, mark uuid, key bytea, value bytea, headers jsonb, created_at timestamptz, cause text, bytes bigint)
STABLE LANGUAGE sql AS $$
    SELECT listed.place, listed.mark, key, value, headers, created_at, cause, bytes
    FROM unnest(marks) WITH ORDINALITY AS listed (mark, place), LATERAL (
        SELECT *, length(key)::bigint + length(value) + coalesce(octet_length(cause), 0) + CASE WHEN headers IS NULL THEN 0 ELSE (
            SELECT coalesce(sum(length(convert_to(concat(h.key, h.value), 'UTF8')) + 12), 0) FROM jsonb_each_text(headers) AS h
        ) END AS bytes
        -- LIMIT makes the planner look each row up by its mark, whatever the statistics are.
        FROM @schema@.pyramid_outbox WHERE mark = listed.mark LIMIT 1
    ) AS outbox
    WHERE stream = stream_name
$$;

-- Takes the rows with these marks out of the queue, or sets is_tracked if they are untracked, so that
-- they no longer wait for a batch. Returns the marks of the rows that were waiting, in the given order.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_take(stream_name text, marks uuid[]) RETURNS uuid[] LANGUAGE plpgsql AS $$
DECLARE
    taken uuid[];
BEGIN
    -- IS NOT DISTINCT FROM keeps the planner from choosing the index by stream.
    WITH queued AS (
        DELETE FROM @schema@.pyramid_outbox_queue WHERE mark = ANY (marks) AND stream IS NOT DISTINCT FROM stream_name RETURNING mark
    )
    SELECT array_agg(mark) INTO taken FROM queued;
    IF cardinality(taken) = cardinality(marks) THEN
        RETURN marks;
    END IF;
    WITH untracked AS (
        UPDATE @schema@.pyramid_outbox SET is_tracked = true
        WHERE mark = ANY (marks) AND stream IS NOT DISTINCT FROM stream_name AND is_tracked IS NOT TRUE RETURNING mark
    )
    SELECT taken || array_agg(mark) INTO taken FROM untracked;
    RETURN ARRAY(
        SELECT mark FROM unnest(marks) WITH ORDINALITY AS listed (mark, place) WHERE mark = ANY (taken) ORDER BY place
    );
END $$;

-- Makes the rows with these marks wait before all other rows of the stream, in the given order. They
-- become untracked rows with negative ids.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_put_first(stream_name text, marks uuid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    first_id CONSTANT bigint := least(0, (SELECT min(id) FROM @schema@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked));
    listed record;
BEGIN
    FOR listed IN SELECT place, mark FROM @schema@.pyramid_outbox_rows(stream_name, marks) LOOP
        UPDATE @schema@.pyramid_outbox SET is_tracked = false, id = first_id - cardinality(marks) - 1 + listed.place WHERE mark = listed.mark;
        DELETE FROM @schema@.pyramid_outbox_queue WHERE mark = listed.mark;
    END LOOP;
END $$;

-- Deletes the batches after the number `base`, and makes their rows wait for a batch again. The caller
-- must know that the stream lacks these batches.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_cut(stream_name text, base bigint) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    removed_marks uuid[];
BEGIN
    -- A recovery has lost backfilled rows that were deleted when they were archived.
    IF EXISTS (SELECT FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number > base AND is_backfill AND marks = '{}') THEN
        PERFORM @schema@.pyramid_outbox_capture_rewind(stream_name);
        -- The table may still have a person who is erased from the stream, so only a repair may publish it again.
        UPDATE @schema@.pyramid_outbox_streams SET diverged_at = clock_timestamp() WHERE stream = stream_name AND erasures IS NOT NULL;
    END IF;
    WITH removed AS (DELETE FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number > base RETURNING number, marks)
    SELECT array_agg(mark ORDER BY number, place) INTO removed_marks FROM removed, unnest(marks) WITH ORDINALITY AS listed (mark, place);
    IF removed_marks IS NOT NULL THEN
        PERFORM @schema@.pyramid_outbox_put_first(stream_name, removed_marks);
        DELETE FROM @schema@.pyramid_outbox_lost WHERE stream = stream_name AND mark = ANY (removed_marks);
    END IF;
END $$;

-- Removes a batch whose rows were deleted or have grown, and all later batches. The remaining rows of
-- these batches wait again.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_discard(stream_name text, batch_name text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    base bigint;
BEGIN
    PERFORM @schema@.pyramid_outbox_check(), @schema@.pyramid_outbox_lock(stream_name);
    base := @schema@.pyramid_outbox_number(stream_name, batch_name) - 1;
    IF EXISTS (SELECT FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = base) THEN
        PERFORM @schema@.pyramid_outbox_cut(stream_name, base);
    END IF;
END $$;
