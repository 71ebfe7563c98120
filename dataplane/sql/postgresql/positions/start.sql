-- Decides where an application without a position starts.

-- Does the work of pyramid_store_positions for a first push, and for a ticket with `checks`, which
-- docs/internals/formats.md describes. Other pushes never get here.
CREATE OR REPLACE FUNCTION @schema@.pyramid_push_start(push jsonb, positions jsonb, OUT matched boolean, OUT outcome text)
-- Under SERIALIZABLE, a scan of the whole table would make all shards conflict.
SET enable_seqscan = off SET jit = off
LANGUAGE plpgsql AS $$
DECLARE
    cursor CONSTANT text := (push ->> 'prefix') || (push ->> 'cursor');
    base CONSTANT text := push ->> 'base';
    proposed CONSTANT text := push ->> 'next';
    checks CONSTANT jsonb := push -> 'checks';
    own_handler CONSTANT text := checks ->> 'handler';
    own_subscription CONSTANT text := split_part(cursor, ':', 1);
    own_stream_id CONSTANT text := split_part(proposed, ':', 1);
    -- Only a subscription with Earliest has this.
    first_offset CONSTANT numeric := checks ->> 'first_offset';
    -- The first offset that this stream has of each stream of which it is a copy.
    sources CONSTANT jsonb := coalesce(checks -> 'sources', '{}');
    proposed_offset CONSTANT numeric := split_part(proposed, ':', 3);
    replayed record;
    start_stream_id text;
    start_offset numeric;
    chosen text := proposed;
    stored text;
BEGIN
    -- Keeps the connection busy, so that overlapping probes exhaust the handler's pool.
    IF checks -> 'pause_ms' IS NOT NULL THEN
        PERFORM pg_sleep(least((checks ->> 'pause_ms')::numeric, 1000) / 1000);
    END IF;

    IF base IS NULL AND NOT EXISTS (SELECT FROM @schema@.pyramid_positions WHERE name = cursor) THEN
        -- Revision 1 has stored no start, so a subscription with Earliest counts as started at offset 0.
        SELECT position, split_part(position, ':', 1) AS stream_id, start = 'unknown' AS needs_start,
            coalesce(nullif(start, 'unknown'), CASE WHEN first_offset IS NOT NULL THEN substring(position FROM '^[0-9]+:[0-9]+:') || '0' END) AS start
        INTO replayed FROM @schema@.pyramid_positions WHERE name = cursor || '#start' FOR UPDATE;
        IF FOUND THEN
            -- A script that renames positions leaves this word under the old name of each row.
            IF replayed.position = 'renamed' THEN
                matched := false;
                outcome := 'stored renamed';
                RETURN;
            END IF;
            -- Without its first start, a replay with Latest would pass over all that it has deleted.
            IF replayed.needs_start AND checks IS NOT NULL AND first_offset IS NULL AND proposed_offset > 0
                AND (replayed.stream_id <> own_stream_id OR proposed_offset >= split_part(replayed.position, ':', 3)::numeric) THEN
                matched := false;
                outcome := concat_ws(' ', 'elsewhere', own_stream_id, cursor || '#start');
                RETURN;
            END IF;
            start_stream_id := split_part(replayed.start, ':', 1);
            start_offset := split_part(replayed.start, ':', 3);
            -- A replay goes back to the first start. If this stream lacks that position, the pusher halts.
            IF start_offset < (sources ->> start_stream_id)::numeric + (CASE WHEN first_offset IS NULL THEN proposed_offset ELSE 0 END) THEN
                -- The start is in a source, before the record at which this copy would start.
                chosen := replayed.start;
            ELSIF checks IS NOT NULL AND first_offset IS NULL AND start_stream_id = own_stream_id AND start_offset > 0
                AND split_part(replayed.start, ':', 2) <> split_part(proposed, ':', 2) THEN
                -- With Latest, only the epoch shows whether a recovery has lost records before the start.
                chosen := replayed.start;
            ELSIF checks IS NOT NULL AND first_offset IS NULL AND proposed_offset > 0 AND replayed.stream_id = own_stream_id
                AND start_stream_id <> own_stream_id AND sources -> start_stream_id IS NULL THEN
                -- With Latest, nothing translates a start in an unrelated stream.
                chosen := replayed.start;
            ELSIF replayed.stream_id = own_stream_id OR sources -> replayed.stream_id IS NOT NULL THEN
                chosen := regexp_replace(proposed, '[0-9]+$', least(
                    coalesce(first_offset, proposed_offset),
                    CASE WHEN start_stream_id = own_stream_id THEN start_offset WHEN first_offset IS NOT NULL THEN 0 END
                )::text);
            END IF;
            -- A handler's role may not delete the row.
            UPDATE @schema@.pyramid_positions SET name = cursor, position = chosen, start = chosen, handler = coalesce(own_handler, handler)
            WHERE name = cursor || '#start';
            matched := true;
            outcome := CASE WHEN chosen = proposed THEN 'accepted ' ELSE 'stored ' END || chosen;
            RETURN;
        END IF;

        -- Refuse to start if these records were applied under another name: by this handler in this stream,
        -- or by this handler or this subscription in a stream of which this one is a copy. A position
        -- that has moved on from there to another copy still has its start in that stream.
        IF own_handler IS NOT NULL THEN
            SELECT concat_ws(' ', 'elsewhere', other_stream_id, regexp_replace(name, '#([0-9]+/[0-9]+|start)$', '')) INTO outcome
            FROM (
                SELECT name, nullif(start, 'unknown') AS start, split_part(name, ':', 1) AS subscription,
                    split_part(position, ':', 1) AS other_stream_id,
                    -- Only a split marker has a longer offset.
                    substring(position FROM ':([0-9]{1,15})$')::numeric AS other_offset,
                    -- A row of revision 1 gets its handler with its next records, and has that of its subscription until then.
                    coalesce(handler = own_handler, bool_or(handler = own_handler) OVER (PARTITION BY split_part(name, ':', 1))) AS has_own_handler
                FROM @schema@.pyramid_positions
            ) AS other
            WHERE (other_stream_id = own_stream_id OR sources -> other_stream_id IS NOT NULL OR sources -> split_part(start, ':', 1) IS NOT NULL)
                -- After a replay, no record is applied. Its row counts only if this copy lacks the first start.
                AND (right(name, 6) <> '#start' OR (sources ->> coalesce(split_part(start, ':', 1), other_stream_id))::numeric
                    > coalesce(split_part(start, ':', 3)::numeric, CASE WHEN first_offset IS NOT NULL THEN 0 END))
                AND CASE WHEN subscription = own_subscription THEN other_stream_id <> own_stream_id
                    ELSE has_own_handler AND (checks -> 'siblings' @> to_jsonb(subscription)) IS NOT TRUE AND NOT EXISTS (
                        SELECT FROM @schema@.pyramid_positions AS own WHERE own.name = own_subscription || ':#start' AND own.position = 'new'
                    ) END
                -- Another Pod may have started in the meantime.
                AND NOT EXISTS (SELECT FROM @schema@.pyramid_positions AS own WHERE own.name = cursor)
            -- A name that was given up earlier has stayed behind.
            ORDER BY other_stream_id <> own_stream_id, subscription <> own_subscription, other_offset DESC NULLS LAST, name LIMIT 1;
            IF FOUND THEN
                matched := false;
                RETURN;
            END IF;
        END IF;
    END IF;

    SELECT result.matched, result.stored INTO matched, stored FROM @schema@.pyramid_store_positions(cursor, base, positions) AS result;
    outcome := CASE WHEN matched THEN 'accepted ' || proposed ELSE concat_ws(' ', 'stored', stored) END;
    IF matched AND base IS NULL THEN
        UPDATE @schema@.pyramid_positions SET handler = own_handler, start = proposed WHERE name = cursor;
    ELSIF matched AND base <> proposed THEN
        UPDATE @schema@.pyramid_positions SET handler = own_handler WHERE name = cursor AND handler IS DISTINCT FROM own_handler;
    END IF;
END $$;

-- Leaves a row for pyramid_push_start in place of the positions that a replay has deleted. A replay locks
-- the table first, whether pyramid_replay or a script does it. Any other DELETE, such as the reset of a
-- test database, leaves nothing.
CREATE OR REPLACE FUNCTION @schema@.pyramid_keep_start() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND relation = TG_RELID AND mode = 'AccessExclusiveLock') THEN
        -- A split marker may name an earlier stream, and has the longest offset.
        EXECUTE 'INSERT INTO ' || TG_RELID::regclass || $insert$ (name, position, handler, start, former_names)
            SELECT regexp_replace(name, '#([0-9]+/[0-9]+|start)$', '') || '#start',
                (array_agg(position ORDER BY length(split_part(position, ':', 3))))[1], max(handler), max(start), max(former_names)
            FROM deleted WHERE position ~ '^[0-9]+:' GROUP BY 1
            ON CONFLICT (name) DO NOTHING $insert$;
    END IF;
    RETURN NULL;
END $$;

IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@schema@.pyramid_positions'::regclass AND tgname = 'pyramid_keep_start') THEN
    CREATE TRIGGER pyramid_keep_start AFTER DELETE ON @schema@.pyramid_positions REFERENCING OLD TABLE AS deleted
        FOR EACH STATEMENT EXECUTE FUNCTION @schema@.pyramid_keep_start();
END IF;
IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@schema@.pyramid_positions'::regclass AND tgname = 'pyramid_keep_start' AND tgenabled <> 'O') THEN
    ALTER TABLE @schema@.pyramid_positions ENABLE TRIGGER pyramid_keep_start;
END IF;
