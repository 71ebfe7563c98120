-- Forms a new batch after `base`, which is the chain's last batch, and raises id_bound if possible.
-- `batch_name` is NULL if no row waits.
-- `drawn_id` is from pyramid_outbox_drawn_id. Only this function and a backfill put rows into a new batch. The pusher can then take
-- rows out again, with pyramid_outbox_withhold.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_form_batch(
    base @schema@.pyramid_outbox_batches, server_since bigint, drawn_id bigint,
    OUT batch_name text, OUT row_count bigint, OUT bytes bigint, OUT first_mark uuid, OUT has_more boolean
) LANGUAGE plpgsql AS $$
DECLARE
    rows_max CONSTANT integer := 1000;
    -- A row that exceeds this size gets a batch of its own.
    bytes_max CONSTANT integer := 524288;
    next @schema@.pyramid_outbox_batches := base;
    -- Check this before reading the queue, so that the read sees the rows of all settled transactions.
    is_settled CONSTANT boolean := @schema@.pyramid_outbox_is_settled(base.settling_xid);
    first_id bigint;
    top_id bigint;
    has_lost boolean;
    has_moved boolean := false;
    waiting uuid[];
    candidate record;
    chosen uuid[] := '{}';
    sent uuid[];
    strays uuid[];
BEGIN
    -- After a move by logical replication, the sequence can be behind the ids of the copied rows. New
    -- rows would then be below the bound, and before the older rows. So reset the bound, and put the
    -- copied rows first.
    IF drawn_id < greatest(base.last_id, base.settling_id) THEN
        IF (SELECT last_value FROM @schema@.pyramid_outbox_id_seq) < greatest(base.last_id, base.settling_id) THEN
            next.id_bound := 0;
            next.settling_id := 0;
        END IF;
    END IF;
    LOOP
        SELECT array_agg(mark), min(id), max(id), EXISTS (SELECT FROM @schema@.pyramid_outbox_lost WHERE stream = base.stream)
        INTO waiting, first_id, top_id, has_lost FROM (
            SELECT DISTINCT id, mark FROM @schema@.pyramid_outbox_waiting(base.stream, next.id_bound, rows_max) ORDER BY id, mark LIMIT rows_max
        ) AS oldest;
        EXIT WHEN waiting IS NULL OR cardinality(waiting) < rows_max AND top_id <= pg_sequence_last_value('@schema@.pyramid_outbox_id_seq');
        -- A subquery as an argument would make PostgreSQL plan the function again for each call.
        top_id := (SELECT last_value FROM @schema@.pyramid_outbox_id_seq);
        EXIT WHEN NOT EXISTS (
            SELECT FROM @schema@.pyramid_outbox_waiting(base.stream, top_id + 1, 1) AS w
            WHERE w.id > (SELECT last_value FROM @schema@.pyramid_outbox_id_seq)
        ) OR has_moved;
        PERFORM @schema@.pyramid_outbox_put_first(base.stream, ARRAY(
            SELECT w.mark FROM @schema@.pyramid_outbox_waiting(base.stream, 0::bigint, NULL::integer) AS w
            WHERE w.id NOT BETWEEN 0 AND (SELECT last_value FROM @schema@.pyramid_outbox_id_seq) ORDER BY w.id
        ));
        has_moved := true;
    END LOOP;
    next.id_bound := @schema@.pyramid_outbox_raised_bound(next.id_bound, first_id, next.settling_id, is_settled);
    IF is_settled THEN
        next.settling_id := drawn_id;
        next.settling_xid := pg_current_xact_id();
    END IF;

    -- After a failover, the new primary can have a transaction as prepared although the stream already
    -- has its records, which the pusher then lists as lost. If that transaction commits later, its rows
    -- appear in the queue. Take these rows out of the queue and off the list, and do not send them
    -- again.
    IF has_lost THEN
        sent := ARRAY(
            SELECT listed.mark FROM unnest(waiting) AS listed (mark)
            WHERE (SELECT true FROM @schema@.pyramid_outbox_lost WHERE stream = base.stream AND mark = listed.mark)
        );
        DELETE FROM @schema@.pyramid_outbox_lost WHERE stream = base.stream AND mark = ANY (sent);
        PERFORM @schema@.pyramid_outbox_take(base.stream, sent);
        waiting := ARRAY(SELECT mark FROM unnest(waiting) WITH ORDINALITY AS listed (mark, place) WHERE mark <> ALL (sent) ORDER BY place);
    END IF;

    bytes := 0;
    has_more := coalesce(cardinality(waiting) = rows_max, false);
    FOR candidate IN SELECT r.place, r.mark, r.bytes FROM @schema@.pyramid_outbox_rows(base.stream, waiting) AS r ORDER BY r.place LOOP
        IF bytes + candidate.bytes > bytes_max AND cardinality(chosen) > 0 THEN
            waiting := waiting[1 : candidate.place - 1];
            has_more := true;
            EXIT;
        END IF;
        chosen := array_append(chosen, candidate.mark);
        bytes := bytes + candidate.bytes;
    END LOOP;

    -- Some entries of the queue have no row in this stream. While triggers were disabled, a person has
    -- deleted these rows or changed their stream. Drop the entries, and let moved rows wait as
    -- untracked.
    IF cardinality(chosen) < cardinality(waiting) THEN
        has_more := true;
        strays := ARRAY(SELECT unnest(waiting) EXCEPT SELECT unnest(chosen));
        WITH dropped AS (
            DELETE FROM @schema@.pyramid_outbox_queue WHERE mark = ANY (strays) AND stream IS NOT DISTINCT FROM base.stream RETURNING mark, id
        )
        UPDATE @schema@.pyramid_outbox AS outbox SET is_tracked = false, id = dropped.id FROM dropped WHERE outbox.mark = dropped.mark;
    END IF;

    IF cardinality(chosen) > 0 THEN
        chosen := @schema@.pyramid_outbox_take(base.stream, chosen);
    END IF;
    row_count := cardinality(chosen);
    IF row_count > 0 THEN
        batch_name := @schema@.pyramid_outbox_next_name(base.number, base.name, server_since);
        first_mark := chosen[1];
        INSERT INTO @schema@.pyramid_outbox_batches
            (stream, number, name, record_count, marks, number_bound, id_bound, last_id, settling_id, settling_xid)
        VALUES (base.stream, base.number + 1, batch_name, row_count, chosen, base.number_bound, next.id_bound, drawn_id,
            next.settling_id, next.settling_xid);
    ELSIF base.id_bound <= base.last_id AND is_settled OR drawn_id < greatest(base.last_id, base.settling_id) THEN
        UPDATE @schema@.pyramid_outbox_batches
        SET id_bound = next.id_bound, last_id = least(last_id, drawn_id), settling_id = next.settling_id, settling_xid = next.settling_xid
        WHERE stream = base.stream AND number = base.number;
    END IF;
END $$;

-- Returns what the pusher must do next for a stream, and forms a batch if the stream has all earlier
-- batches. `cursor_value` is the value of the cursor of the identity `caller_id` in the stream
-- `new_target`, or empty if the cursor is missing. `outcome` is one of these:
--   batch           append the batch `batch_name`, and call again at once if `has_more` is set
--   nothing         the stream has all rows
--   changed         rows of the next batch were deleted or have grown, so the batch must be discarded
--   unknown_cursor  the chain, which has the numbers `oldest_number` to `last_number`, lacks the cursor's batch
--   vanished        the cursor is missing although it once existed
--   other_identity  the database has been reset since the caller's last poll
--   other_target    the outbox has sent to another stream, or only to other Writers
--   other_stream    this stream has no chain yet, and the chain of `other_stream` has the cursor's batch
--   erasing         the rows must first be checked against the erasure in the setting pyramid.newest_erasure
--   stopped         a withheld row must be reviewed first
--   older_server    a database on an older server has the same identity, and is sending
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_next_batch(
    stream_name text, caller_id uuid, new_target text, target_epoch numeric, cursor_value text,
    OUT outcome text, OUT base_name text, OUT batch_name text, OUT row_count bigint, OUT bytes bigint, OUT first_mark uuid,
    OUT has_more boolean, OUT oldest_number bigint, OUT last_number bigint, OUT other_stream text
) LANGUAGE plpgsql AS $$
DECLARE
    bytes_max CONSTANT integer := 524288;
    drawn_id CONSTANT bigint := @schema@.pyramid_outbox_drawn_id();
    cluster_id CONSTANT text := split_part(new_target, '/', 1);
    -- The UUID in the name of the cursor's batch. It starts with the chain, and with the server that has formed the batch.
    cursor_uuid CONSTANT text := CASE WHEN cursor_value COLLATE "C" ~ '^[0-9]{1,18}[:][0-9a-f]{8}(-[0-9a-f]{4}){3}'
        THEN replace(split_part(cursor_value, ':', 2), '-', '') END;
    cursor_server CONSTANT bigint := ('x' || substr(cursor_uuid, 9, 12))::bit(48)::bigint;
    chain @schema@.pyramid_outbox_streams;
    last @schema@.pyramid_outbox_batches;
    successor @schema@.pyramid_outbox_batches;
    base bigint;
    formed record;
BEGIN
    IF (@schema@.pyramid_outbox_check()).database_id IS DISTINCT FROM caller_id THEN
        outcome := 'other_identity';
        RETURN;
    END IF;
    chain := @schema@.pyramid_outbox_lock(stream_name);
    IF chain.database_id <> caller_id THEN
        PERFORM @schema@.pyramid_outbox_refuse_identity(chain.database_id);
    END IF;

    IF EXISTS (SELECT FROM @schema@.pyramid_outbox_streams WHERE other_server = 'older') THEN
        outcome := 'older_server';
        RETURN;
    END IF;

    SELECT * INTO last FROM @schema@.pyramid_outbox_last_batch(stream_name);
    IF NOT FOUND THEN
        -- Start no chain until there is a row or a cursor. While this stream has no chain, a person can
        -- still move another stream's chain to it.
        IF cursor_value = '' AND NOT EXISTS (SELECT FROM @schema@.pyramid_outbox_waiting(stream_name, 0::bigint, 1)) THEN
            outcome := 'nothing';
            RETURN;
        END IF;
        -- If this stream was restored from another stream under a new name, it has that stream's
        -- cursor.
        SELECT stream INTO other_stream FROM @schema@.pyramid_outbox_streams
        WHERE cursor_value <> '' AND @schema@.pyramid_outbox_number(stream, cursor_value) IS NOT NULL LIMIT 1;
        IF FOUND THEN
            outcome := 'other_stream';
            RETURN;
        END IF;
        PERFORM @schema@.pyramid_outbox_start_chain(stream_name, caller_id);
        SELECT * INTO last FROM @schema@.pyramid_outbox_last_batch(stream_name);
    END IF;
    IF chain.target IS DISTINCT FROM new_target THEN
        IF EXISTS (
            SELECT FROM @schema@.pyramid_outbox_streams
            WHERE split_part(target, '/', 1) = cluster_id AND replaced_cluster_id = split_part(chain.target, '/', 1)
        ) THEN
            PERFORM @schema@.pyramid_outbox_set_target(stream_name, new_target);
            chain := @schema@.pyramid_outbox_lock(stream_name);
        -- A chain that has batches but no target was moved here from another stream's name.
        ELSIF chain.target IS NOT NULL OR last.number > 0
            OR NOT (SELECT bool_or(split_part(target, '/', 1) = cluster_id) FROM @schema@.pyramid_outbox_streams)
        THEN
            outcome := 'other_target';
            RETURN;
        END IF;
    END IF;

    IF cursor_value = last.name THEN
        base := last.number;
        base_name := last.name;
    ELSE
        base := @schema@.pyramid_outbox_number(stream_name, cursor_value);
        SELECT name INTO base_name FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = base;
    END IF;
    IF base IS NULL THEN
        outcome := 'unknown_cursor';
        last_number := last.number;
        SELECT min(number) INTO oldest_number FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number >= last.number_bound;
        -- Another server has formed the cursor's batch. If its number is higher than any that an
        -- earlier server can have appended, this database has not lost the batch: a second live
        -- database is sending.
        IF chain.epoch = target_epoch AND cursor_server <> chain.server_since AND left(cursor_uuid, 8) = left(split_part(last.name, ':', 2), 8)
            AND (CASE WHEN cursor_uuid IS NOT NULL THEN split_part(cursor_value, ':', 1) END)::bigint > greatest(chain.inherited_number_max, oldest_number)
            AND chain.inherited_number_max IS NOT NULL
        THEN
            UPDATE @schema@.pyramid_outbox_streams SET other_server = CASE WHEN cursor_server < server_since THEN 'older' ELSE 'newer' END
            WHERE stream = stream_name RETURNING CASE WHEN other_server = 'older' THEN 'older_server' ELSE outcome END INTO outcome;
        END IF;
        RETURN;
    END IF;

    IF cursor_value = '' AND chain.has_had_cursor THEN
        outcome := 'vanished';
        RETURN;
    ELSIF cursor_server = chain.server_since THEN
        -- The stream has a batch of this server, so no earlier server can append another batch.
        IF (chain.epoch, chain.inherited_number_max) IS DISTINCT FROM (target_epoch, 0::bigint) OR NOT chain.has_had_cursor THEN
            UPDATE @schema@.pyramid_outbox_streams SET has_had_cursor = true, epoch = target_epoch, inherited_number_max = 0
            WHERE stream = stream_name;
        END IF;
    ELSIF cursor_value <> '' AND NOT chain.has_had_cursor THEN
        UPDATE @schema@.pyramid_outbox_streams SET has_had_cursor = true WHERE stream = stream_name;
    END IF;

    IF @schema@.pyramid_outbox_is_erasing(chain.erasures, current_setting('pyramid.newest_erasure', true), new_target, target_epoch) THEN
        outcome := 'erasing';
        RETURN;
    END IF;

    IF base = last.number THEN
        IF @schema@.pyramid_outbox_is_stopped(stream_name) THEN
            outcome := 'stopped';
            RETURN;
        END IF;
        formed := @schema@.pyramid_outbox_form_batch(last, chain.server_since, drawn_id);
        batch_name := formed.batch_name;
        row_count := formed.row_count;
        bytes := formed.bytes;
        first_mark := formed.first_mark;
        outcome := CASE WHEN batch_name IS NULL THEN 'nothing' ELSE 'batch' END;
        -- If the cursor's batch is not from this server, ask for another call at once. That call
        -- records that the stream has this server's first batch.
        has_more := formed.has_more OR cursor_server IS DISTINCT FROM chain.server_since;
        IF batch_name IS NOT NULL AND chain.target IS NULL THEN
            UPDATE @schema@.pyramid_outbox_streams SET database_id = caller_id, target = new_target WHERE stream = stream_name;
        END IF;
        RETURN;
    END IF;

    -- The batch after the cursor exists already. Its append is in flight, has failed, or was lost in a
    -- recovery of the Writer.
    SELECT * INTO successor FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = base + 1;
    SELECT count(*), sum(r.bytes) INTO row_count, bytes FROM @schema@.pyramid_outbox_rows(stream_name, successor.marks) AS r;
    batch_name := successor.name;
    first_mark := successor.marks[1];
    has_more := true;
    IF row_count = successor.record_count AND (row_count = 1 OR bytes <= bytes_max) THEN
        outcome := 'batch';
        IF successor.archived_at IS NOT NULL THEN
            UPDATE @schema@.pyramid_outbox_batches SET archived_at = NULL WHERE stream = stream_name AND number > base;
        END IF;
        -- Update at most once a minute, or a batch that the Writer refuses for hours would pile up
        -- versions.
        UPDATE @schema@.pyramid_outbox_batches SET sent_at = now()
        WHERE stream = stream_name AND number = base + 1 AND sent_at < now() - interval '1 minute';
    ELSE
        -- Rows of the batch were deleted or have grown. Do not discard the batch yet: the caller's
        -- cursor may be stale, and the stream may have the batch. The caller must first move the
        -- cursor.
        outcome := 'changed';
    END IF;
END $$;

-- Returns the fields of the records that the stream's rows with these marks become.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_fields(stream_name text, marks uuid[])
RETURNS TABLE (place bigint, mark uuid, time_ms bigint, key bytea, value bytea, header_names text[], header_values text[], cause text, bytes bigint)
STABLE LANGUAGE sql AS $$
    SELECT place, mark, CASE WHEN isfinite(created_at) THEN (date_part('epoch', created_at) * 1000)::bigint ELSE 0 END, key, value,
        CASE WHEN headers IS NOT NULL THEN ARRAY(SELECT h.key FROM jsonb_each_text(headers) AS h) END,
        CASE WHEN headers IS NOT NULL THEN ARRAY(SELECT coalesce(h.value, '') FROM jsonb_each_text(headers) AS h) END, cause, bytes
    FROM @schema@.pyramid_outbox_rows(stream_name, marks)
$$;

-- Returns the records of a batch in order. Returns no records if the batch was replaced, or if it has
-- more than `bytes_max` bytes. This is separate from pyramid_outbox_next_batch, so that the stream's
-- row is not locked while the server sends a large result.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_records(stream_name text, batch_name text, bytes_max bigint)
RETURNS TABLE (mark text, time_ms bigint, key bytea, value bytea, header_names text[], header_values text[], cause text)
-- All statements of a stable function have the same snapshot.
STABLE LANGUAGE plpgsql AS $$
DECLARE
    batch_number CONSTANT bigint := @schema@.pyramid_outbox_number(stream_name, batch_name);
    batch_marks CONSTANT uuid[] := (SELECT marks FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = batch_number);
    ignored CONSTANT text := set_config('pyramid.first_page', @schema@.pyramid_outbox_pages()::text, true);
BEGIN
    -- If the pusher's node is lost during the result, this session would otherwise keep its snapshot,
    -- and so hold back VACUUM. macOS lacks the option, and would log each attempt to set it.
    IF strpos(version(), 'darwin') = 0 THEN
        PERFORM set_config('tcp_user_timeout', '10s', true);
    END IF;
    RETURN QUERY
    SELECT outbox.mark::text, outbox.time_ms, outbox.key, outbox.value, outbox.header_names, outbox.header_values, outbox.cause
    FROM (SELECT *, sum(bytes) OVER () AS total_bytes FROM @schema@.pyramid_outbox_fields(stream_name, batch_marks)) AS outbox
    WHERE outbox.total_bytes <= bytes_max ORDER BY outbox.place;
END $$;
