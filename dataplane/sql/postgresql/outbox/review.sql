-- The calls of `pyramid outbox review`. Each handles at most 1,000 rows.

-- Returns the state of the stream that is sent to `wanted_target`, or else of the first of `names` that the outbox
-- knows. `known_name` is the latest of `batch_names` that the chain has.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_describe(names text[], wanted_target text, batch_names text[])
RETURNS TABLE (
    stream_name text, database_id uuid, target text, has_had_cursor boolean, oldest_name text, archived_name text, last_name text,
    known_name text, last_withheld_id bigint
) STABLE LANGUAGE plpgsql AS $$
DECLARE
    last @schema@.pyramid_outbox_batches;
    archived bigint;
BEGIN
    database_id := (@schema@.pyramid_outbox_check()).database_id;
    SELECT stream, chain.target, chain.has_had_cursor INTO stream_name, target, has_had_cursor FROM @schema@.pyramid_outbox_streams AS chain
    WHERE chain.target = wanted_target OR stream = ANY (names) ORDER BY chain.target IS DISTINCT FROM wanted_target, array_position(names, stream);
    IF NOT FOUND THEN
        SELECT stream INTO stream_name FROM @schema@.pyramid_outbox WHERE stream = ANY (names) AND NOT is_tracked LIMIT 1;
    END IF;
    SELECT * INTO last FROM @schema@.pyramid_outbox_last_batch(stream_name);
    last_name := last.name;
    archived := @schema@.pyramid_outbox_last_archived(stream_name);
    SELECT name INTO oldest_name FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number >= last.number_bound ORDER BY number LIMIT 1;
    SELECT name INTO archived_name FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = archived;
    SELECT name INTO known_name FROM unnest(batch_names) WITH ORDINALITY AS listed (name, place)
    WHERE @schema@.pyramid_outbox_number(stream_name, name) IS NOT NULL ORDER BY place DESC LIMIT 1;
    SELECT max(id) INTO last_withheld_id FROM @schema@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id >= 1::bigint << 62;
    RETURN NEXT;
END $$;

-- Returns the withheld rows below an id, from the last one backwards. The last columns are as in pyramid_outbox_list_keys.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_list_withheld(stream_name text, below_id bigint)
RETURNS TABLE (
    row_id bigint, row_mark uuid, reason text, row_cause text, time_ms bigint, key_hash text, value_hash text, row_headers jsonb,
    key_hex text, event_headers jsonb
)
STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY
    SELECT id, mark, @schema@.pyramid_outbox_reason(id), cause,
        CASE WHEN isfinite(created_at) THEN (date_part('epoch', created_at) * 1000)::bigint ELSE 0 END,
        encode(sha256(key), 'hex'), encode(sha256(value), 'hex'), headers,
        encode(substr(key, 1, 2049), 'hex'), CASE WHEN length(value) = 0 THEN to_jsonb(ARRAY(SELECT jsonb_object_keys(headers))) END
    FROM @schema@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id >= 1::bigint << 62 AND id < below_id
    ORDER BY id DESC LIMIT 1000;
END $$;

-- Withholds the first waiting rows, and returns their number. For the reason `unsure`, those are all rows behind a
-- stop. For `doubtful`, they are the rows that were in a batch, or that an earlier server may have sent.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_withhold_waiting(stream_name text, reason text) RETURNS integer LANGUAGE plpgsql AS $$
DECLARE
    server_since CONSTANT bigint := (@schema@.pyramid_outbox_lock(stream_name)).server_since;
    since CONSTANT timestamptz := to_timestamp((server_since & ((1::bigint << 42) - 1)) / 1000.0);
    marks uuid[];
BEGIN
    -- The rows that an earlier review has settled keep their place before all others.
    marks := ARRAY(SELECT mark FROM (
        (SELECT mark, id FROM @schema@.pyramid_outbox_queue WHERE stream = stream_name ORDER BY id LIMIT 1000)
        UNION ALL
        (SELECT mark, id FROM @schema@.pyramid_outbox
        WHERE stream = stream_name AND NOT is_tracked AND id > -(9::bigint << 59) AND id < 1::bigint << 62 ORDER BY id LIMIT 1000)
    ) AS waiting ORDER BY id, mark LIMIT 1000);
    IF reason = 'doubtful' THEN
        marks := ARRAY(
            SELECT mark FROM @schema@.pyramid_outbox WHERE mark = ANY (marks) AND (id < 0 OR created_at < since) ORDER BY array_position(marks, mark)
        );
    ELSIF NOT @schema@.pyramid_outbox_is_stopped(stream_name) THEN
        RETURN 0;
    END IF;
    PERFORM @schema@.pyramid_outbox_put_aside(stream_name, marks, reason);
    RETURN cardinality(marks);
END $$;

-- Settles withheld rows, and returns their number. `action` is one of these:
--   drop     delete the rows
--   note     add `note` to their causes
--   return   let them wait before all other rows, in their order. The pusher then judges them again.
--   release  the same, but the pusher sends them without a verdict. Rows that are withheld as `erased` stay.
--   revive   the same, for those rows
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_settle(stream_name text, marks uuid[], action text, note jsonb) RETURNS bigint
LANGUAGE plpgsql AS $$
DECLARE
    row_count bigint;
BEGIN
    -- The conditions are written so that only the primary key can serve them.
    IF action = 'drop' THEN
        PERFORM set_config('pyramid.is_expiring', 'on', true);
        DELETE FROM @schema@.pyramid_outbox WHERE mark = ANY (marks) AND (stream = stream_name AND NOT is_tracked AND id >= 1::bigint << 62) IS TRUE;
    ELSE
        UPDATE @schema@.pyramid_outbox
        SET id = CASE WHEN action = 'note' THEN id ELSE id - (1::bigint << 62) - (5::bigint << 60) END,
            cause = CASE
                WHEN action = 'note' THEN (cause::jsonb || jsonb_build_object('note', note))::text
                WHEN action <> 'return' THEN (cause::jsonb || jsonb_build_object('released', @schema@.pyramid_outbox_reason(id)))::text
                ELSE cause END
        WHERE mark = ANY (marks) AND (stream = stream_name AND NOT is_tracked AND id >= 1::bigint << 62) IS TRUE
            -- An erasure can withhold a row again while a person decides on it.
            AND (action = 'revive' OR @schema@.pyramid_outbox_reason(id) <> 'erased');
    END IF;
    GET DIAGNOSTICS row_count = ROW_COUNT;
    PERFORM set_config('pyramid.is_expiring', '', true);
    -- The row of a captured table may have been the last state of its key, or an older one than the stream has.
    PERFORM @schema@.pyramid_outbox_capture_diverge(stream_name)
    WHERE row_count > 0 AND action <> 'note' AND @schema@.pyramid_outbox_is_captured(stream_name);
    RETURN row_count;
END $$;

-- Returns those of the marks whose rows the outbox has.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_find_marks(marks uuid[]) RETURNS TABLE (row_mark uuid) STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY SELECT mark FROM @schema@.pyramid_outbox WHERE mark = ANY (marks);
END $$;

-- Keeps the pusher from forming a batch until this transaction ends.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_hold(stream_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.pyramid_outbox_check(), @schema@.pyramid_outbox_lock(stream_name);
END $$;
