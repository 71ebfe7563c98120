-- Looks for queued rows below id_bound, which all other functions skip, and lowers the bound so that
-- these rows are sent. Returns the number of such rows for each stream. Only a manual change puts a row
-- below the bound.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_scan(streams text[]) RETURNS TABLE (stream_name text, row_count integer)
LANGUAGE plpgsql AS $$
DECLARE
    found_marks uuid[];
BEGIN
    PERFORM @schema@.pyramid_outbox_check();
    FOREACH stream_name IN ARRAY streams LOOP
        found_marks := ARRAY(
            SELECT mark FROM @schema@.pyramid_outbox_queue
            WHERE stream = stream_name AND id < (
                SELECT id_bound FROM @schema@.pyramid_outbox_last_batch(stream_name)
                -- The other functions ignore a bound that is ahead of the sequence.
                WHERE greatest(last_id, settling_id) <= (SELECT last_value FROM @schema@.pyramid_outbox_id_seq)
            )
        );
        row_count := cardinality(found_marks);
        IF row_count > 0 THEN
            PERFORM @schema@.pyramid_outbox_lock(stream_name);
            UPDATE @schema@.pyramid_outbox_batches
            SET id_bound = least(id_bound, (SELECT min(id) FROM @schema@.pyramid_outbox_queue WHERE mark = ANY (found_marks)))
            WHERE stream = stream_name AND number = (SELECT number FROM @schema@.pyramid_outbox_last_batch(stream_name));
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;

-- Makes `new_sender` the pusher that polls these streams often. NULL leaves the streams without such a
-- pusher. If `old_sender` is not NULL, only the streams that `old_sender` has claimed are changed.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_claim(streams text[], new_sender text, old_sender text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    settings CONSTANT @schema@.pyramid_outbox_settings := @schema@.pyramid_outbox_check();
    stream_name text;
BEGIN
    IF settings.database_id IS NULL THEN
        -- The settings have no row, as after a TRUNCATE. Draw no identity, because a dump of the data
        -- may be about to restore that row.
        IF settings.is_only_row IS NULL THEN
            RETURN;
        END IF;
        PERFORM @schema@.pyramid_outbox_draw_identity();
    END IF;
    -- All callers lock the rows in the same order, which prevents deadlocks.
    FOR stream_name IN SELECT unnest(streams) COLLATE "C" ORDER BY 1 LOOP
        PERFORM @schema@.pyramid_outbox_lock(stream_name);
        UPDATE @schema@.pyramid_outbox_streams SET sender = new_sender, claimed_at = now()
        WHERE stream = stream_name AND (old_sender IS NULL OR sender = old_sender);
    END LOOP;
END $$;

-- Returns the streams that have a row in pyramid_outbox_streams, and up to `count_max` other streams
-- that have waiting rows. The result leaves out `own_streams`.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_other_streams(own_streams text[], count_max integer) RETURNS text[]
STABLE LANGUAGE plpgsql AS $$
DECLARE
    others text[] := '{}';
    previous text := '';
    next_chain text;
    next_name text;
BEGIN
    -- For a stream with a chain, the queue's index can be full of deleted rows. So search the queue
    -- only in the ranges of names between these streams.
    FOREACH next_chain IN ARRAY ARRAY(SELECT stream FROM @schema@.pyramid_outbox_streams ORDER BY stream) || NULL::text LOOP
        LOOP
            IF next_chain IS NULL THEN
                next_name := least(
                    (SELECT min(stream) FROM @schema@.pyramid_outbox_queue WHERE stream > previous),
                    (SELECT min(stream) FROM @schema@.pyramid_outbox WHERE stream > previous AND NOT is_tracked)
                );
            ELSE
                next_name := least(
                    (SELECT min(stream) FROM @schema@.pyramid_outbox_queue WHERE stream > previous AND stream < next_chain),
                    (SELECT min(stream) FROM @schema@.pyramid_outbox WHERE stream > previous AND stream < next_chain AND NOT is_tracked),
                    next_chain
                );
            END IF;
            IF next_name IS DISTINCT FROM next_chain THEN
                count_max := count_max - 1;
            END IF;
            IF next_name IS NULL OR count_max < 0 THEN
                RETURN others;
            ELSIF next_name <> ALL (own_streams) THEN
                others := others || next_name;
            END IF;
            previous := next_name;
            EXIT WHEN next_name = next_chain;
        END LOOP;
    END LOOP;
END $$;

-- Counts the unsent rows of a stream, and finds the age of the oldest. A row is unsent if it waits for
-- a batch, or if its batch comes after the cursor.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_backlog(
    stream_name text, cursor_value text, id_bound bigint, OUT row_count bigint, OUT oldest_age_ms bigint
) STABLE LANGUAGE plpgsql AS $$
DECLARE
    counted_rows_max CONSTANT integer := 10000;
    -- If the cursor is unknown, only the archived batches count as sent.
    sent CONSTANT bigint := coalesce(@schema@.pyramid_outbox_number(stream_name, cursor_value), @schema@.pyramid_outbox_last_archived(stream_name));
    oldest_marks CONSTANT uuid[] := ARRAY(SELECT mark FROM @schema@.pyramid_outbox_waiting(stream_name, id_bound, 1))
        || (SELECT marks[1] FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = sent + 1);
BEGIN
    -- Each batch has at least one row.
    IF EXISTS (SELECT FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = sent + counted_rows_max) THEN
        row_count := counted_rows_max;
    ELSE
        SELECT coalesce(sum(record_count), 0) INTO row_count FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number > sent;
    END IF;
    IF row_count < counted_rows_max THEN
        row_count := row_count + (SELECT count(*) FROM @schema@.pyramid_outbox_waiting(stream_name, id_bound, counted_rows_max));
    END IF;
    row_count := least(row_count, counted_rows_max);
    SELECT greatest(0, 1000 * date_part('epoch', clock_timestamp() - min(created_at))) INTO oldest_age_ms
    FROM @schema@.pyramid_outbox WHERE mark = ANY (oldest_marks);
END $$;

-- Returns the pending work of each stream, and changes nothing. `cursors` has the last value that the
-- caller has read of each stream's cursor, or NULL. `with_backlog` adds what is known of a copy, and the counts of
-- unsent, lost and withheld rows, and adds the other streams that have such rows.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_poll(streams text[], cursors text[], with_backlog boolean)
RETURNS TABLE (
    stream text, database_id uuid, sender text, claimed_at timestamptz, other_server text, target text, last_batch text,
    is_at_start boolean, has_waiting boolean, needs_bound boolean, needs_expiry boolean,
    capture_state text, capture_problem text, backfilled_rows bigint, estimated_rows bigint,
    unsent_rows bigint, oldest_age_ms bigint, lost_rows bigint, withheld_rows bigint, is_stopped boolean, copy_id integer, is_new_copy boolean,
    erasures jsonb
) STABLE LANGUAGE plpgsql AS $$
DECLARE
    other_streams_max CONSTANT integer := 100;
    counted_rows_max CONSTANT integer := 10000;
    withheld_rows_max CONSTANT integer := 1000;
    settings CONSTANT @schema@.pyramid_outbox_settings := @schema@.pyramid_outbox_check();
    drawn_id CONSTANT bigint := (SELECT last_value FROM @schema@.pyramid_outbox_id_seq);
    own_count CONSTANT integer := cardinality(streams);
    polled record;
BEGIN
    IF with_backlog THEN
        -- A role that can only read cannot send, and could report an idle outbox until a row arrives.
        IF own_count > 0 AND NOT (
            has_table_privilege('@schema@.pyramid_outbox_streams', 'INSERT')
            AND has_table_privilege('@schema@.pyramid_outbox_streams', 'UPDATE')
            AND has_table_privilege('@schema@.pyramid_outbox_batches', 'INSERT')
            AND has_table_privilege('@schema@.pyramid_outbox_queue', 'DELETE')
        ) THEN
            RAISE insufficient_privilege USING MESSAGE = 'permission denied to change the tables of the outbox; '
                'as their owner, run SELECT @schema@.pyramid_grant(' || quote_literal(current_user) || ', ''send'')';
        END IF;
        streams := streams || @schema@.pyramid_outbox_other_streams(streams, other_streams_max);
        copy_id := @schema@.pyramid_outbox_find_copy();
        is_new_copy := copy_id IS NOT NULL OR settings.is_new_copy;
        copy_id := coalesce(copy_id, settings.copy_id, 0);
    END IF;
    database_id := settings.database_id;
    FOR polled IN
        SELECT listed.name, listed.place, chain.sender, chain.claimed_at, chain.other_server, chain.target, chain.erasures,
            last.name AS last_batch, last.number, last.number_bound, last.archived_at, bound.id AS id_bound,
            coalesce(last.number = chain.start_number, true) AS is_at_start,
            EXISTS (SELECT FROM @schema@.pyramid_outbox_waiting(listed.name, bound.id, 1)) AS has_waiting,
            -- Only a quiet stream needs a call to raise its bound. A busy stream raises it with each
            -- batch.
            last.id_bound <= last.last_id AND last.sent_at NOT BETWEEN now() - interval '1 second' AND now() + interval '1 second'
                AND @schema@.pyramid_outbox_is_settled(last.settling_xid) AS needs_bound,
            with_backlog AND (last.archived_at IS NULL AND last.number IS NOT NULL OR (
                SELECT b.archived_at NOT BETWEEN now() - settings.retention AND clock_timestamp() FROM @schema@.pyramid_outbox_batches AS b
                WHERE b.stream = listed.name AND b.number >= last.number_bound ORDER BY b.number OFFSET 1 LIMIT 1
            )) AS needs_expiry,
            CASE WHEN with_backlog THEN (
                SELECT count(*) FROM (SELECT FROM @schema@.pyramid_outbox_lost AS l WHERE l.stream = listed.name LIMIT counted_rows_max) AS lost
            ) END AS lost_rows
        FROM unnest(streams) WITH ORDINALITY AS listed (name, place)
        LEFT JOIN LATERAL (SELECT * FROM @schema@.pyramid_outbox_streams AS s WHERE s.stream = listed.name LIMIT 1) AS chain ON true
        LEFT JOIN LATERAL @schema@.pyramid_outbox_last_batch(listed.name) AS last ON true,
        LATERAL (SELECT CASE WHEN drawn_id >= greatest(last.last_id, last.settling_id) THEN last.id_bound ELSE 0 END AS id) AS bound
        ORDER BY listed.place
    LOOP
        stream := polled.name;
        sender := polled.sender;
        claimed_at := polled.claimed_at;
        other_server := polled.other_server;
        target := polled.target;
        erasures := polled.erasures;
        last_batch := polled.last_batch;
        is_at_start := polled.is_at_start;
        has_waiting := polled.has_waiting;
        needs_bound := polled.needs_bound;
        needs_expiry := polled.needs_expiry;
        lost_rows := polled.lost_rows;
        IF with_backlog THEN
            SELECT count(*), max(id) >= @schema@.pyramid_outbox_first_id('unsure') INTO withheld_rows, is_stopped FROM (
                SELECT id FROM @schema@.pyramid_outbox AS o WHERE o.stream = polled.name AND NOT is_tracked AND id >= 1::bigint << 62
                ORDER BY id DESC LIMIT withheld_rows_max
            ) AS withheld;
            capture_state := NULL;
            IF @schema@.pyramid_outbox_is_captured(stream) THEN
                SELECT c.state, c.problem, c.backfilled_rows, c.estimated_rows INTO capture_state, capture_problem, backfilled_rows, estimated_rows
                FROM @schema@.pyramid_outbox_capture_state(stream) AS c;
            END IF;
            unsent_rows := 0;
            oldest_age_ms := 0;
            IF has_waiting OR NOT coalesce(cursors[polled.place] = last_batch, polled.archived_at IS NOT NULL OR last_batch IS NULL) THEN
                SELECT * INTO unsent_rows, oldest_age_ms FROM @schema@.pyramid_outbox_backlog(stream, cursors[polled.place], polled.id_bound);
            END IF;
        END IF;
        IF polled.place <= own_count OR has_waiting OR unsent_rows > 0 OR lost_rows > 0 OR withheld_rows > 0 THEN
            RETURN NEXT;
        END IF;
    END LOOP;
END $$;

-- Returns how far a stream is sent, all in one snapshot, and changes nothing: the range of the ids of its
-- waiting rows, its last batch, and the numbers of that batch, of the cursor's batch and of the batch
-- `goal_name`. A number is NULL if the chain lacks the batch. `capture_state` shows whether a backfill owes rows.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_progress(
    stream_name text, cursor_value text, goal_name text, OUT database_id uuid, OUT first_waiting_id bigint, OUT last_waiting_id bigint,
    OUT last_batch text, OUT last_number bigint, OUT cursor_number bigint, OUT goal_number bigint, OUT capture_state text
) STABLE LANGUAGE plpgsql AS $$
DECLARE
    bound bigint;
BEGIN
    database_id := (@schema@.pyramid_outbox_check()).database_id;
    SELECT name, number, CASE WHEN (SELECT last_value FROM @schema@.pyramid_outbox_id_seq) >= greatest(last_id, settling_id) THEN id_bound END
    INTO last_batch, last_number, bound FROM @schema@.pyramid_outbox_last_batch(stream_name);
    bound := coalesce(bound, 0);
    SELECT min(id) INTO first_waiting_id FROM @schema@.pyramid_outbox_waiting(stream_name, bound, 1);
    IF first_waiting_id IS NOT NULL THEN
        last_waiting_id := greatest(
            (SELECT max(id) FROM @schema@.pyramid_outbox_queue WHERE stream = stream_name AND id >= bound),
            (SELECT max(id) FROM @schema@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id < 1::bigint << 62)
        );
    END IF;
    cursor_number := @schema@.pyramid_outbox_number(stream_name, cursor_value);
    goal_number := @schema@.pyramid_outbox_number(stream_name, goal_name);
    IF @schema@.pyramid_outbox_is_captured(stream_name) THEN
        capture_state := (@schema@.pyramid_outbox_capture_state(stream_name)).state;
    END IF;
END $$;
